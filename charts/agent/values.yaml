# Two values are enough: aggregator, and data.hostPath (or data.nfs, or data.existingClaim).

# deployment trains, sends its vector, stays, and looks at each new release. job trains, sends its vector, looks at the
# newest release, and ends. cronjob does the same by a schedule.
mode: deployment

# The aggregator's host:port, such as merge.example.org:8443. Required.
aggregator: ""

# This hospital's name; by default the certificate's. Required with tls.certManager, which puts it into the certificate.
hospital: ""

# TOML file inside the volume with the images, such as about.toml, in which people say whose images these are, and who
# labelled them. Each report of a release prints it.
about: ""

# The images: exactly one of hostPath, nfs and existingClaim. They are mounted read-only.
data:
  # Folder on the node, such as /srv/images. Makes a PersistentVolume, which needs rights on the cluster. With several
  # nodes set nodeSelector too.
  hostPath: ""
  # An NFS export. Makes a PersistentVolume, as hostPath does.
  nfs:
    # The NFS server's name or address.
    server: ""
    # The exported folder, such as /export/images.
    path: ""
  # Name of a PersistentVolumeClaim with the images, in the release's namespace.
  existingClaim: ""
  # Folder or table inside the volume, such as brain-mri or manifest.csv; by default the whole volume.
  path: ""
  # Folder inside the volume where the paths of a table begin; by default the table's own. The volume itself is a dot.
  root: ""
  # Your names for a table's columns, such as {label: Diagnose, patient: Fallnummer}. The columns are file, label,
  # split, patient, study, frame and reader.
  columns: {}
  # The class that a label or a class folder means, such as {MEL: melanoma}. An empty class leaves the images out; *
  # stands for all labels that are no class. With several labels an image: the finding that a column or label means,
  # where an empty one is ignored.
  labels: {}
  # Values that a table's columns must have, such as {Frontal/Lateral: Frontal}. Other lines are left out. Where labels
  # are of cases, SeriesDescription names the series to take.
  only: {}
  # What -1 in the column of a finding means: unknown, yes or no. Needed where a table has it.
  uncertain: ""
  # What an empty cell means where images have several labels: unknown or no. Needed where a table has it.
  blank: ""
  # Findings that were looked for on every image, such as [effusion, nodule], where a table lists only those that are
  # there. By default all that it lists for any image.
  known: []
  # Share of the training images held out to choose the epoch to keep, where no split says which.
  validation: 0.15
  # Share of the patients who never teach a model, and on whom releases are tried, if no split says who. A class that
  # would have fewer than 5 keeps all for training.
  test: 0.2
  # Share of unreadable images above which the agent stops.
  maxCorrupt: 0.05
  # Train although a class, or a fifth of the images, is gone since the last vector. Without it the agent stops, as a
  # drive may be away.
  fewer: false

# The hospital's certificate: at most one of secret and certManager.issuerRef.name.
tls:
  # Name of a Secret with tls.crt, tls.key and ca.crt, as `datavector certs secret` prints it. By default <hospital>-tls,
  # or <release>-tls where hospital is not set.
  secret: ""
  # First part of every identity, as the aggregation site says. Only certManager uses it.
  trustDomain: datavector.local
  # Lets cert-manager issue the certificate, for spiffe://<trustDomain>/hospital/<hospital>.
  certManager:
    # The issuer. The aggregator must trust its authority.
    issuerRef:
      # The issuer's name.
      name: ""
      # Issuer or ClusterIssuer.
      kind: Issuer
      # API group of the issuer.
      group: cert-manager.io
    # How long a certificate is valid.
    duration: 2160h
    # How long before its end a certificate is renewed.
    renewBefore: 720h

# Policy to take part in, where the aggregator has several.
policy: ""

# Digest (sha256:...) of the base model, to pin it; by default the policy's.
base: ""

# How the base model is fine-tuned.
training:
  # Passes over the training images; 0 is as many as the base model says, and more at a hospital too small for its
  # minimum number of steps.
  epochs: 0
  # Images a step, over all GPUs together; a quarter as many cases.
  batchSize: 16
  # Peak learning rate of AdamW; 0 is the one that the base model says. Above 0.001 vectors no longer add up, so more is
  # refused. A base model may have a lower limit, to which the rate is lowered.
  learningRate: 0
  # Weight decay; norms and biases have none.
  weightDecay: 0.01
  # Seed of data order, augmentation and the validation split.
  seed: 0
  # Has no effect any more: images need no processes of their own.
  workers: 0
  # Where to train: auto takes a GPU, else the CPU; cuda demands a GPU.
  device: "auto"
  # Training processes; 0 is one, or one GPU for each 16 images of a step.
  processes: 0
  # Train, and send vectors. false: only try releases, and on all images if no vector was ever sent.
  enabled: true
  # Train on from merged networks when this hospital comes by, and send further vectors, also so that another hospital's
  # need not enter a model alone; not if visits.enabled is false.
  again: true
  # The last generation for which to train on, and the most further trainings within 24 hours.
  mostAgain: 3
  # Hours in which to train, such as 20:00-06:00; outside of them a training waits. They are in the time zone of the
  # agent's process (TZ), which in containers is UTC. By default always.
  hours: ""

# Whether and how releases are looked at with this hospital's images. Some kilobytes of counts and sums leave;
# docs/privacy.md says what they reveal.
visits:
  # Look at releases with this hospital's images. Its vector is merged either way.
  enabled: true
  # How far a release may be from the base model, as a multiple of this hospital's distance. Honest ones of base models
  # with --blocks 2 reach 3.
  largestDistance: 10
  # Training images for each direction in which their features are summed.
  imagesPerDirection: 8
  # Fewest patients of a class that the site hears of: in announcements, counts, groups and sums.
  smallestClass: 5
  # Most looks within 24 hours.
  aDay: 24
  # Take part as a guest: train nothing, and send nothing but sums with noise, from which nobody can tell whether a
  # patient was here with an AUROC above this, such as 0.7. 1 guarantees nothing.
  guarantee: 1
  # Looks of a guest, at most one a day, for which the guarantee is made to suffice.
  mostLooks: 4

# GPUs of the Pod. The agent uses all of them.
gpu:
  # Number of GPUs.
  count: 0
  # Resource that is a GPU in this cluster.
  resource: nvidia.com/gpu
  # RuntimeClass of Pods with a GPU, such as nvidia, where the cluster needs one.
  runtimeClassName: ""

# The HTTP proxy, where it is the only way out. At most one of https and existingSecret.
proxy:
  # http://host:port. The proxy must allow CONNECT to the aggregator's port.
  https: ""
  # Names, domains, addresses and networks that are dialled directly, separated by commas.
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
  # Access modes.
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
  # Ended runs that are kept with their logs.
  historyLimit: 3

# The agent's image.
image:
  # Name of the image, with its registry where global.imageRegistry is not set.
  repository: datavector-agent
  # Tag of the image; by default the chart's appVersion.
  tag: ""
  # Digest of the image, such as sha256:0123..., which counts in place of a tag.
  digest: ""
  # Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent

# For both charts, so that one file of values serves them, and a chart above them too.
global:
  # Registry that is put before the image's name, such as registry.example.org/mirror.
  imageRegistry: ""
  # Secrets for a private registry, as a list of {name: ...}.
  imagePullSecrets: []

# Security context of all Pods. Where the cluster assigns user and groups itself, as OpenShift does, set runAsUser,
# runAsGroup and fsGroup to null. supplementalGroups are the numbers of groups that may read the images, where not
# everybody may.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  supplementalGroups: []
  seccompProfile: {type: RuntimeDefault}

# CPU and memory, for the default model; request 3.5Gi for ViT-B. GPUs are set by gpu.count.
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

# Seconds that the agent has to stop at a safe point. An agent that is killed loses at most one epoch.
terminationGracePeriodSeconds: 60

# The Pod of `helm test`.
test:
  # CPU and memory, which a quota may demand. It asks for no GPU.
  resources: {}

# Who may reach the Pod, and whom the Pod may reach: DNS, the aggregator's port and the proxy's port.
networkPolicy:
  # Make a NetworkPolicy.
  enabled: true
  # Names of the namespaces that may read the metrics.
  metricsNamespaces: [monitoring]
  # The only destinations that the agent may dial, as a list of NetworkPolicyPeers such as
  # ipBlock: {cidr: 203.0.113.7/32}; by default all.
  to: []
  # More ports that the agent may dial. Add the proxy's port with proxy.existingSecret, and 8443 where the aggregator is
  # in this cluster behind a Service with another port.
  extraPorts: []
