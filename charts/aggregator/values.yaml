# One release per namespace. The cluster needs the CRDs: set crds.enabled, or install the chart datavector-crds.

# The CRDs, admission policies and ClusterRoles of the chart datavector-crds.
crds:
  # Create those that are absent at `helm install`, which needs cluster-wide rights. Upgrading, rolling back and
  # uninstalling this release never changes or deletes them.
  enabled: false

# The receiver's certificate: at most one of secret and certManager.issuerRef.name.
tls:
  # Name of a Secret with the aggregator's tls.crt and tls.key, and the ca.crt that signed the hospitals' certificates. By
  # default aggregator-tls, as `datavector certs secret --site` prints it.
  secret: ""
  # First part of every identity: hospitals' certificates must name spiffe://<trustDomain>/hospital/<name>.
  trustDomain: datavector.local
  # Name in the certificate that `helm test` demands, such as merge.example.org; by default any name of the Service.
  serverName: ""
  # Lets cert-manager issue the certificate, for spiffe://<trustDomain>/aggregator, the Service's names and dnsNames.
  certManager:
    # The issuer. Hospitals' certificates must be of the same authority.
    issuerRef:
      # The issuer's name.
      name: ""
      # Issuer or ClusterIssuer.
      kind: Issuer
      # API group of the issuer.
      group: cert-manager.io
    # Names that hospitals dial, such as merge.example.org.
    dnsNames: []
    # How long a certificate is valid.
    duration: 2160h
    # How long before its end a certificate is renewed.
    renewBefore: 720h

# The key that signs releases, so that clients notice a forged one. Only the operator has it.
signing:
  # Name of a Secret with tls.crt and tls.key for spiffe://<trustDomain>/releases. By default releases-tls, or issued by
  # tls.certManager. Where tls.secret is set, set this too, or releases are not signed.
  secret: ""

# Hospitals to refuse, by name, or certificates by `serial=...`. `kubectl edit configmap <release>-denied` acts at once.
# Who was on the list stays denied until `datavector admit` lifts it.
denied: []

# BaseModel objects, which policies do not need: name to spec, as `datavector base import` prints them.
baseModels: {}

# Merge policies: name to spec, see docs/policy.md.
policies: {}

# The volume with base models, vectors, versions and releases. Back it up, and encrypt it. Uninstalling keeps it.
store:
  # Size of the volume.
  size: 50Gi
  # StorageClass; by default the cluster's.
  storageClassName: ""
  # Access modes, also those of existingClaim. With ReadWriteOnce the receiver, the operator and all Jobs run on the node
  # that has the volume. ReadWriteMany lets them run anywhere.
  accessModes: [ReadWriteOnce]
  # Name of a PersistentVolumeClaim to use instead of a new one.
  existingClaim: ""

# Copies of the store, of which only what is new travels: `datavector backup`. With a target, an empty store is restored
# from it. docs/kubernetes.md, "Back up", has more.
backup:
  # Object store to copy to, such as s3://bucket/folder.
  to: ""
  # Name of a PersistentVolumeClaim to copy to instead. It should be on another disk than the store.
  existingClaim: ""
  # Name of a Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL where needed.
  secret: ""
  # Name of a ConfigMap whose key ca.crt has the private CA of the object store, as PEM.
  caConfigMap: ""
  # Port at which the object store answers.
  port: 443
  # When to copy, as cron has it.
  schedule: "*/10 * * * *"
  # Seconds after which a backup Job is stopped, so that one that hangs does not block later ones. The next Job continues
  # with the files that are not uploaded yet.
  deadlineSeconds: 3600
  # Days after which a copy is removed, but for the newest. From the second day on one a day stays. What was withdrawn
  # leaves all copies with the next one.
  keepDays: 30
  # Which backup fills an empty store before the receiver starts: newest (the default), a time in UTC such as
  # 2026-12-20T08:00:00, or never. A store that is in use stays as it is.
  restore: ""
  # CPU and memory of the Pod that copies.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      memory: 1Gi

# How hospitals reach the receiver. TLS ends in the receiver: whatever is before it must pass TCP through unopened.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # The Service's port.
  port: 8443
  # The node's port, for NodePort and LoadBalancer; 0 lets Kubernetes choose.
  nodePort: 0
  # Annotations, such as a cloud's load balancer needs.
  annotations: {}
  # Class of the load balancer; by default the cluster's.
  loadBalancerClass: ""
  # Networks that the load balancer lets in, such as 203.0.113.0/24; by default all.
  loadBalancerSourceRanges: []
  # Cluster or Local, for NodePort and LoadBalancer. Local keeps the hospitals' addresses.
  externalTrafficPolicy: Cluster

# What hospitals may use, and how long the receiver waits for them.
limits:
  # Vectors of a hospital that are kept at once.
  vectorsPerHospital: 16
  # Uploads of a hospital at once.
  uploadsPerHospital: 2
  # Calls of a hospital at once.
  callsPerHospital: 16
  # Calls of all hospitals at once; there is always room for withdrawals.
  calls: 256
  # Calls that a hospital may begin in a minute; more are put off.
  callsPerMinute: 600
  # Seconds after which a stream that is silent, or takes no answer, is ended.
  idleTimeoutSeconds: 30
  # Seconds after which a connection takes no new calls, so that a new or denied certificate is noticed. Running calls
  # have as long again.
  maxConnectionAgeSeconds: 600
  # Seconds after which a waiting agent looks for a newer release again.
  pollSeconds: 15

# Image of all Deployments, of `helm test`, and of Jobs whose policy names none.
image:
  # Name of the image, with its registry where global.imageRegistry is not set.
  repository: datavector-aggregator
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
  # Secrets for a private registry, as a list of {name: ...}. Jobs use them too.
  imagePullSecrets: []

# Security context of all Pods, Jobs included. Where the cluster assigns user and groups itself, as OpenShift does, set
# runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# Lines of the receiver's and the operator's log: text for people, or json, an object a line, for programs that collect logs.
logFormat: text

# The process that hospitals talk to. One replica: it owns the uploads.
receiver:
  # CPU and memory.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      memory: 1Gi
  # Labels that the node must have.
  nodeSelector: {}
  # Taints that the Pod tolerates.
  tolerations: []
  # Affinity of the Pod, beside the podAffinity that keeps Pods on the volume's node.
  affinity: {}
  # PriorityClass of the Pod.
  priorityClassName: ""
  # Annotations of the Pod.
  podAnnotations: {}
  # Labels of the Pod, beside the chart's own.
  podLabels: {}
  # More environment variables, as a list of {name: ..., value: ...}.
  extraEnv: []

# The process that decides what is merged, and starts the Jobs. One replica.
operator:
  # CPU and memory.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      memory: 1Gi
  # Labels that the node must have.
  nodeSelector: {}
  # Taints that the Pod tolerates. Jobs tolerate them too.
  tolerations: []
  # Affinity of the Pod, beside the podAffinity that keeps Pods on the volume's node.
  affinity: {}
  # PriorityClass of the Pod.
  priorityClassName: ""
  # Annotations of the Pod.
  podAnnotations: {}
  # Labels of the Pod, beside the chart's own.
  podLabels: {}
  # More environment variables, as a list of {name: ..., value: ...}.
  extraEnv: []
  # Seconds after which the store is searched again for what hospitals left.
  pollSeconds: 5
  # Seconds after which files that no object names are erased.
  graceSeconds: 86400

# Answers with the newest model of each policy, inside the cluster: docs/kubernetes.md, "Answer inside the cluster".
serving:
  # Make the Deployment and the Service <release>-serving, which answers over HTTP at port 8000, and over gRPC at 8001.
  enabled: false
  # Pods that answer.
  replicas: 1
  # Name of a Secret whose key `token` has tokens, one a line. Then each request must bring one; by default none needs to.
  token: ""
  # Name of a Secret with tls.crt and tls.key, for TLS; by default there is none.
  tls: ""
  # Also show the page for people. It needs a token.
  web: false
  # MiB that a request may have.
  largest: 64
  # Days without a sign of the operator after which no model answers, as a revoked one would go on; 0 for no limit.
  atMostDays: 0
  # Who may ask, as a list of NetworkPolicyPeers; by default every Pod in the cluster. An empty list lets in everybody,
  # which a load balancer or an ingress outside the Pods' network needs.
  from: [{namespaceSelector: {}}]
  # How clients reach it.
  service:
    # ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    # Annotations, such as a cloud's load balancer needs.
    annotations: {}
  # CPU and memory. With the default model it takes 350 MiB, and 230 for each further policy; add 950 for each ViT-B
  # policy. Clients' images count, too.
  resources:
    requests:
      cpu: 100m
      memory: 512Mi
    limits:
      memory: 4Gi
  # Labels that the node must have.
  nodeSelector: {}
  # Taints that the Pods tolerate.
  tolerations: []
  # Affinity of the Pods, beside the podAffinity that keeps them on the volume's node.
  affinity: {}
  # PriorityClass of the Pods.
  priorityClassName: ""
  # Annotations of the Pods.
  podAnnotations: {}
  # Labels of the Pods, beside the chart's own.
  podLabels: {}
  # More environment variables, as a list of {name: ..., value: ...}.
  extraEnv: []

# The Pod of `helm test`.
test:
  # CPU and memory, which a quota may demand.
  resources: {}

# Roles for people: <release>-viewer, <release>-steward (accepts and withdraws vectors) and <release>-editor. Give
# them with `kubectl create rolebinding`.
roles:
  # Make them.
  enabled: true

# Who may reach the Pods, and whom they may reach. The operator may reach the API server, backup and restore the object
# store, and nobody may reach Jobs. serving.from says who may ask models.
networkPolicy:
  # Make NetworkPolicies.
  enabled: true
  # Who may reach the receiver's port, as a list of NetworkPolicyPeers; by default everybody.
  exchangeFrom: []
  # Names of the namespaces that may read the metrics.
  metricsNamespaces: [monitoring]
  # Ports at which the API server answers.
  apiServerPorts: [443, 6443]
  # Where the object store of backup.to is, as a list of NetworkPolicyPeers; by default anywhere. The receiver's Pod
  # restores, so it may reach the same.
  backupTo: []

# Keeps nodes with these Pods from being drained. With one replica it can only block a drain, and both Pods start anew
# without loss, so it is off.
podDisruptionBudget:
  # Make one for the receiver and one for the operator.
  enabled: false

# For the Prometheus operator: what to scrape.
serviceMonitor:
  # Make a ServiceMonitor.
  enabled: false
  # Labels by which Prometheus finds it.
  labels: {}
  # Time between two scrapes.
  interval: 30s

# For the Prometheus operator: the alerts of rules.yaml.
prometheusRule:
  # Make a PrometheusRule.
  enabled: false
  # Labels by which Prometheus finds it.
  labels: {}
  # Days without a call after which DataVectorHospitalAway names a hospital.
  hospitalAwayDays: 30
  # Hours after which DataVectorBackupOld tells of the last copy: more than backup.schedule has between two.
  backupHours: 2
  # URL of the folder docs/ for people on call, such as https://git.example.org/datavector/docs. With it each alert has a
  # runbook_url.
  docsUrl: ""
