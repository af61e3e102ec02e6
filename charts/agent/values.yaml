# Two values are enough: aggregator, and data.hostPath (or data.nfs, or data.existingClaim).

# deployment trains, uploads its vector, and keeps running to evaluate each new release. job trains, uploads its vector,
# evaluates the newest release, and exits. cronjob runs that job on a schedule.
mode: deployment

# The aggregator's host:port, such as merge.example.org:8443. Required.
aggregator: ""

# This hospital's name; by default the certificate's. Required with tls.certManager, which puts it into the certificate.
hospital: ""

# TOML file inside the image volume, such as datasheet.toml, that describes the dataset: where the images come from and
# who labelled them. It is included in the report of each release.
datasheet: ""

# Log format: text, or json (one object per line) for log collectors.
logFormat: text

# Lowest level that is logged: debug, info, warning or error.
logLevel: info

# The images: exactly one of hostPath, nfs and existingClaim. They are mounted read-only.
data:
  # Folder on the node, such as /srv/export, that is never replaced. Creates a PersistentVolume, which needs
  # cluster-wide rights. With several nodes, set nodeSelector too.
  hostPath: ""
  # An NFS export. Creates a PersistentVolume, as hostPath does.
  nfs:
    # The NFS server's name or address.
    server: ""
    # The shared folder, such as /export, that is never replaced. Name the images inside it in data.path.
    path: ""
  # Name of a PersistentVolumeClaim with the images, in the release's namespace.
  existingClaim: ""
  # Folder or manifest inside the volume, such as brain-mri or manifest.csv; by default the whole volume.
  path: ""
  # Folder inside the volume that the manifest's paths are relative to; by default the manifest's folder. Use a dot for
  # the volume's root.
  root: ""
  # Encoding of a manifest that is a text file, such as cp1252 or utf-16.
  encoding: utf-8
  # Your names for the manifest's columns, such as {label: Diagnose, patient: PID}. The columns are file, label, split,
  # patient, study, date, frame and reader.
  columns: {}
  # Maps labels or class folders to classes, such as {MEL: melanoma}. An empty class excludes the images; * matches all
  # labels that are not a class. For multi-label data, maps columns or labels to findings, and an empty finding is
  # ignored.
  labels: {}
  # The manifest's columns for consent, with the values that mean yes, such as {consent: 'yes'}. Any other answer
  # excludes all of that patient's images. Helm's --set-json replaces the table, so use --set-string. See
  # docs/consent-and-withdrawal.md#consent-in-the-manifest.
  consent: {}
  # Chooses the manifest's rows with these values, such as {Frontal/Lateral: Frontal}. With study-level labels,
  # SeriesDescription selects the series. Do not use it for consent.
  select: {}
  # The manifest's columns that are irrelevant, such as [consent_form_version]. They are not read, even if their names
  # speak of consent.
  ignoreColumns: []
  # The workbook's sheets that are irrelevant, such as [Archive]. They are not read, even if they list images or
  # consent.
  ignoreSheets: []
  # Declares that each patient has only one image or study. Otherwise the agent uses no image if none has a patient ID.
  oneImagePerPatient: false
  # Take IDs such as 7 and 007, or 12_L and 12_R, for one patient. false: only equal IDs are one, also for objections.
  joinSimilarIds: true
  # Meaning of -1 in a finding's column: unknown, yes or no. Required if the manifest contains -1.
  uncertain: ""
  # Meaning of an empty cell in multi-label data: unknown or no. Required if the manifest has one.
  blank: ""
  # Findings that were assessed on every image, such as [effusion, nodule], if the manifest lists only positive
  # findings. By default all findings that it lists for any image.
  assessedFindings: []
  # Fraction of the training images held out to select the epoch, unless the data define splits. Only a hospital without
  # a test split holds them out.
  validation: 0.15
  # Fraction of the patients held out from all training to evaluate releases, unless the data define splits. See
  # docs/prepare-the-data.md#splits.
  test: 0.2
  # Fraction of unreadable, blank or mostly white images above which the agent stops.
  maxCorrupt: 0.05
  # Train even if a class, or a fifth of the images, has disappeared since the last vector. Otherwise the agent sends
  # nothing, because a drive may be unmounted.
  allowFewerImages: false
  # Let a running agent look for new images daily, within training.hours, and train on them. Under a policy with a
  # minimum interval it does so anyway, once for each update.
  watch: false

# The hospital's certificate: at most one of secret and certManager.issuerRef.name.
tls:
  # Name of a Secret with tls.crt, tls.key and ca.crt, as `datavector certs secret` prints it. By default <hospital>-tls,
  # or <release>-tls where hospital is not set.
  secret: ""
  # SPIFFE trust domain of the collaboration, from the aggregator's team. Only certManager uses it.
  trustDomain: datavector.local
  # Lets cert-manager issue the certificate, for spiffe://<trustDomain>/hospital/<hospital>.
  certManager:
    # The issuer. The aggregator must trust its CA.
    issuerRef:
      # The issuer's name.
      name: ""
      # Issuer or ClusterIssuer.
      kind: Issuer
      # API group of the issuer.
      group: cert-manager.io
    # How long a certificate is valid.
    duration: 2160h
    # How long before its expiry a certificate is renewed.
    renewBefore: 720h

# Policy to take part in, where the aggregator has several.
policy: ""

# Digest (sha256:...) of the base model, to pin it; by default the policy's.
base: ""

# How the base model is fine-tuned.
training:
  # Passes over the training images. 0 follows the base model's recipe, with its minimum of steps.
  epochs: 0
  # Images per step, summed over all GPUs. A case counts as at most four images.
  batchSize: 16
  # Peak learning rate of AdamW. 0 follows the base model's recipe. At most 0.001, or the recipe's lower limit: a higher
  # rate gives vectors that merge badly.
  learningRate: 0
  # Weight decay of AdamW. Not applied to biases and normalization layers.
  weightDecay: 0.01
  # Seed for the data order, augmentation and validation split.
  seed: 0
  # Device for training and evaluation. auto uses a GPU if PyTorch supports it, otherwise the CPU. cuda requires an
  # NVIDIA GPU, and mps Apple silicon.
  device: "auto"
  # Floating-point type of training. auto is the device's fastest. Use float32 for a network that overflows in float16.
  # A change starts a new training.
  precision: "auto"
  # Number of data-parallel training processes. 0 uses one on the CPU, or one GPU per 16 images of the batch.
  processes: 0
  # Train and upload vectors. false: only evaluate releases, on all images if it has never trained.
  enabled: true
  # Retrain and upload further vectors when the aggregator asks: from a merged model, or to complete a cohort for
  # another hospital's vector. Needs evaluation.enabled.
  retrain: true
  # Highest generation (asynchronous round) for which to retrain; 0 never retrains.
  maxGeneration: 3
  # Maximum number of retrainings within 24 hours.
  maxRetrainsPerDay: 3
  # Hours in which to train, such as 20:00-06:00; outside them, training pauses. They are in the time zone of the
  # agent's process (TZ), which in containers is UTC. By default always.
  hours: ""

# Evaluation of releases on this hospital's images. A few kilobytes of evaluation results are uploaded;
# docs/privacy.md describes what they reveal.
evaluation:
  # Evaluate releases on this hospital's images. Its vector is merged either way.
  enabled: true
  # Maximum number of evaluations within 24 hours.
  maxPerDay: 24

# Limits on what uploads reveal.
privacy:
  # The agent declines a merged model that is this many times as far from the base model as its own model. Noise does
  # not count. Honest models stay below it, unless this hospital learnt far less than others.
  maxUpdateNormRatio: 10
  # Least noise on a vector, as a share of the weights, such as 0.08. If the base model's recipe has less, the agent
  # does not train. By default 0.08 for DINOv2-S, and otherwise the level that was measured for the base model.
  minNoise: ""
  # Classes with fewer patients are suppressed in announcements, evaluation results and subgroups, and are not trained
  # on.
  minClassSize: 5
  # With evaluation results, send the own model's mean AUROC, and its difference from the release's.
  sendBaseline: true

# GPUs of the Pod. training.processes and training.batchSize determine how many of them train.
gpu:
  # Number of GPUs.
  count: 0
  # Name of the GPU resource in this cluster.
  resource: nvidia.com/gpu
  # RuntimeClass of Pods with a GPU, such as nvidia, where the cluster needs one.
  runtimeClassName: ""

# HTTP proxy for the connection to the aggregator. At most one of https and existingSecret.
proxy:
  # http://host:port. The proxy must allow CONNECT to the aggregator's port.
  https: ""
  # Names, domains, addresses and networks that bypass the proxy, separated by commas.
  noProxy: ""
  # Name of a Secret whose key https_proxy is the proxy's URL, for a URL with a password. Add the proxy's port to
  # networkPolicy.extraPorts.
  existingSecret: ""

# The volume with decoded images of patients, base model, checkpoints, vector and ledger. Uninstalling keeps it.
state:
  # Size of the volume.
  size: 20Gi
  # StorageClass; by default the cluster's.
  storageClassName: ""
  # Access modes, also those of existingClaim. With ReadWriteMany, the inference server may run on any node.
  accessModes: [ReadWriteOnce]
  # Name of a PersistentVolumeClaim to use instead of a new one.
  existingClaim: ""

# Only for mode job.
job:
  # Failed Pods after which the Job has failed. A wrong setting (exit code 2) fails the Job at once. Lost nodes do not
  # count.
  backoffLimit: 6

# Only for mode cronjob.
cronjob:
  # When to run, in cron's format.
  schedule: "0 2 * * *"
  # Time zone of the schedule, such as Europe/Berlin; by default the cluster's.
  timeZone: ""
  # Start no new runs.
  suspend: false
  # Seconds after which a run is stopped at a safe point, to free the GPU by day. The next run continues. 0 is no limit.
  deadlineSeconds: 0
  # Number of finished Jobs that are kept with their logs.
  historyLimit: 3

# The agent's image.
image:
  # Name of the image, with its registry where global.imageRegistry is not set.
  repository: datavector-agent
  # Tag of the image; by default the chart's appVersion.
  tag: ""
  # Digest of the image, such as sha256:0123..., which takes precedence over the tag.
  digest: ""
  # Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent

# Values shared with the aggregator chart, and with a parent chart.
global:
  # Registry that is put before the image's name, such as registry.example.org/mirror.
  imageRegistry: ""
  # Secrets for a private registry, as a list of {name: ...}.
  imagePullSecrets: []

# Security context of all Pods. Where the cluster assigns user and groups itself, as OpenShift does, set runAsUser,
# runAsGroup and fsGroup to null. supplementalGroups are the IDs of groups that may read the images, if these are
# not world-readable.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  supplementalGroups: []
  seccompProfile: {type: RuntimeDefault}

# CPU and memory, for the default model. GPUs are set by gpu.count.
resources:
  requests:
    cpu: "1"
    memory: 2Gi

# Size of /dev/shm, which training processes share. What they use of it counts as memory.
sharedMemory: 1Gi

# Labels that the node must have, such as kubernetes.io/hostname: gpu-1.
nodeSelector: {}

# Taints that the Pod tolerates.
tolerations: []

# Affinity of the Pod.
affinity: {}

# PriorityClass of the Pod.
priorityClassName: ""

# Annotations of the Pod.
podAnnotations: {}

# Labels of the Pod, beside the chart's own.
podLabels: {}

# More environment variables, as a list of {name: ..., value: ...}.
extraEnv: []

# More volumes of the agent's Pods, such as a second share of images. A claim is read-only unless it says otherwise.
extraVolumes: []

# Where the agent mounts them, as a list of {name: ..., mountPath: ..., readOnly: true}. A manifest names their files by
# absolute paths.
extraVolumeMounts: []

# Seconds that the agent has to stop at a safe point. A killed agent resumes from its last checkpoint.
terminationGracePeriodSeconds: 60

# The Pod of `helm test`.
test:
  # CPU and memory, if a ResourceQuota requires them. The Pod requests no GPU.
  resources: {}

# Limits ingress to metrics, and egress to DNS, the aggregator's port and the proxy's port.
networkPolicy:
  # Create a NetworkPolicy.
  enabled: true
  # Names of the namespaces that may read the metrics.
  metricsNamespaces: [monitoring]
  # Allowed egress destinations, as a list of NetworkPolicyPeers such as
  # ipBlock: {cidr: 203.0.113.7/32}; by default all.
  to: []
  # Additional egress ports. Add the proxy's port with proxy.existingSecret, and 8443 where the aggregator is
  # in this cluster behind a Service with another port.
  extraPorts: []

# Adapt each served release to this hospital; see docs/personalised-model.md. That model is never uploaded, and reveals
# who was a patient.
personalisedModel: false

# An inference server on CPUs, for the personalised model if that is on, and otherwise for the release. It follows
# revocations in every mode. See docs/personalised-model.md#serve-in-the-hospital.
serving:
  # Create the Deployment and Service <release>-serving, with HTTP on port 8000 and gRPC on 8001.
  enabled: false
  # Name of a Secret with a read-only client's tls.crt, tls.key and ca.crt; by default <release>-serving-tls.
  readerSecret: ""
  # Allowed clients, as a list of NetworkPolicyPeers; by default none.
  from: []
  # Name of a Secret whose key `token` holds bearer tokens, one per line. Required, unless serving.open is set. Health
  # checks and metrics need no token.
  token: ""
  # Without serving.token, answer everybody who can reach the server.
  open: false
  # Name of a Secret with tls.crt and tls.key, for HTTP and gRPC; by default TLS is off.
  tls: ""
  # Maximum request size in MiB.
  maxRequestMib: 64
  # Stop serving after this many days without contact with the aggregator, since a revocation would go unnoticed; 0 for
  # no limit.
  maxStaleDays: 7
  # The Service through which clients and the PACS reach the server.
  service:
    # ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    # Annotations of the Service, e.g. for an internal load balancer.
    annotations: {}
  # A DICOM listener on port 11112; see docs/pacs.md.
  pacs:
    # Receive studies, and store their results in the PACS.
    enabled: false
    # AE title of the listener.
    aeTitle: DATAVECTOR
    # Allowed senders: AE titles, each with its address, such as {PACS: 10.0.0.7}.
    senders: {}
    # The PACS that receives the results.
    results:
      # Its AE title.
      aeTitle: ""
      # Its host:port, such as 10.0.0.7:104.
      address: ""
    # The PACS as a list of NetworkPolicyPeers, if it has host names or runs in this cluster; by default the addresses
    # above.
    peers: []
    # Name of a Secret with tls.crt, tls.key and ca.crt, for mutual TLS with the PACS; by default TLS is off.
    tls: ""
    # SeriesDescription of the series to classify; by default the largest.
    series: ""
    # A study is complete when none of its files has arrived for this many seconds.
    quietSeconds: 60
  # The volume with the release, waiting studies of patients, and the list of results. Uninstalling keeps it.
  volume:
    # Size of the volume.
    size: 10Gi
    # StorageClass; by default that of the state volume.
    storageClassName: ""
    # Name of a PersistentVolumeClaim to use instead of a new one.
    existingClaim: ""
  # Inference on an NVIDIA GPU.
  gpu:
    # Give the server one gpu.resource, beside the agent's. Both share a node, which nodeSelector must name. With one
    # GPU, train on the CPU, or turn on the device plugin's time-slicing.
    enabled: false
  # CPU and memory, for the default model. Images in requests need memory too.
  resources:
    requests:
      cpu: 100m
      memory: 1Gi
    limits:
      memory: 4Gi
  # More environment variables of the server, as a list of {name: ..., value: ...}.
  extraEnv: []

# Scraping by the Prometheus Operator.
podMonitor:
  # Create a PodMonitor for the agent and the server.
  enabled: false
  # Labels by which your Prometheus selects it.
  labels: {}

# Alerts on erasures, the server and its predictions, for the Prometheus Operator; see docs/monitoring.md.
prometheusRule:
  # Create a PrometheusRule.
  enabled: false
  # Labels by which your Prometheus selects it.
  labels: {}
