# One release per namespace. The cluster needs the CRDs: set crds.enabled, or install the chart datavector-crds.

# The CRDs, admission policies and ClusterRoles of the chart datavector-crds.
crds:
  # Create missing ones at `helm install`, which needs cluster-wide rights. Upgrading, rolling back and
  # uninstalling this release never changes or deletes them.
  enabled: false

# The receiver's TLS certificate. Set at most one of secret and certManager.issuerRef.name.
tls:
  # Name of a Secret with the aggregator's tls.crt and tls.key, and the ca.crt that signed the hospitals' certificates. By
  # default aggregator-tls, as `datavector certs secret --server` prints it.
  secret: ""
  # SPIFFE trust domain: hospitals' certificates must have the URI spiffe://<trustDomain>/hospital/<name>.
  trustDomain: datavector.local
  # Name that `helm test` expects in the certificate, such as merge.example.org; by default any name of the Service.
  serverName: ""
  # Lets cert-manager issue the certificate, for spiffe://<trustDomain>/aggregator, the Service's names and dnsNames.
  certManager:
    # The issuer. Hospitals' certificates must come from the same CA.
    issuerRef:
      # The issuer's name.
      name: ""
      # Issuer or ClusterIssuer.
      kind: Issuer
      # API group of the issuer.
      group: cert-manager.io
    # Names that hospitals connect to, such as merge.example.org.
    dnsNames: []
    # Validity period of a certificate.
    duration: 2160h
    # How long before its expiry a certificate is renewed.
    renewBefore: 720h

# The release-signing key, with which clients detect forged releases. Only the operator mounts it.
signing:
  # Name of a Secret with tls.crt and tls.key for spiffe://<trustDomain>/releases. By default releases-tls, or issued by
  # tls.certManager. Required if tls.secret is set.
  secret: ""
  # Do not sign releases. Clients then cannot detect a forged one, and load it only with --unsigned.
  unsigned: false

# Deny list: hospital names, or certificates as `serial=...`. `kubectl edit configmap <release>-denied` applies
# immediately. A removed entry stays denied until you run `datavector unblock`.
denied: []

# Optional BaseModel resources, as a map from name to the spec that `datavector base import` prints.
baseModels: {}

# MergePolicy resources, as a map from name to spec; see docs/coordinate-hospitals.md#merge-policy.
policies: {}

# The volume with base models, vectors, releases, withdrawals and erasure requests. Back it up, and encrypt it.
# Uninstalling keeps it.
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

# Incremental backups of the store with `datavector backup`. If a target is set, an empty store is restored from it.
# See docs/backup-and-restore.md.
backup:
  # Object store URL to back up to, such as s3://bucket/folder.
  to: ""
  # Name of a PersistentVolumeClaim to back up to instead. It should be on a different disk from the store.
  existingClaim: ""
  # Name of a Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL where needed.
  secret: ""
  # Name of a ConfigMap whose key ca.crt has the private CA of the object store, as PEM.
  caConfigMap: ""
  # Port of the object store, which the NetworkPolicy allows.
  port: 443
  # Backup schedule, in cron syntax.
  schedule: "*/10 * * * *"
  # Seconds after which a backup Job is stopped, so that one that hangs does not block later ones. The next Job continues
  # with the files that are not uploaded yet.
  deadlineSeconds: 3600
  # Retention in days; the newest backup is always kept. Backups older than a day are thinned to one per day. The next
  # backup run deletes withdrawn data from all existing backups.
  keepDays: 30
  # Which backup fills an empty store before the receiver starts: newest (the default), a time in UTC such as
  # 2026-12-20T08:00:00, or never. A store that is in use stays as it is.
  restore: ""
  # CPU and memory of the backup Pod.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      memory: 1Gi

# The Service through which hospitals reach the receiver. The receiver terminates TLS, so proxies need TCP passthrough.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # The Service's port.
  port: 8443
  # The node's port, for NodePort and LoadBalancer; 0 lets Kubernetes choose.
  nodePort: 0
  # Annotations of the Service, e.g. for a cloud load balancer.
  annotations: {}
  # Class of the load balancer; by default the cluster's.
  loadBalancerClass: ""
  # CIDR ranges that the load balancer admits, such as 203.0.113.0/24; by default all.
  loadBalancerSourceRanges: []
  # Cluster or Local, for NodePort and LoadBalancer. Local preserves the hospitals' source addresses.
  externalTrafficPolicy: Cluster

# Quotas, rate limits and timeouts of the receiver.
limits:
  # Maximum stored vectors per hospital and generation.
  vectorsPerHospital: 16
  # Maximum concurrent uploads per hospital.
  uploadsPerHospital: 2
  # Maximum concurrent calls per hospital.
  callsPerHospital: 16
  # Maximum concurrent calls of all hospitals; withdrawals are always admitted.
  calls: 256
  # Maximum calls that a hospital may start per minute; more must be retried later.
  callsPerMinute: 600
  # Seconds after which a stream is closed if its client neither sends nor reads.
  idleTimeoutSeconds: 30
  # Seconds after which a connection accepts no new calls, so that a renewed or denied certificate is noticed. Running
  # calls get the same time again to finish.
  maxConnectionAgeSeconds: 600
  # Interval in seconds at which a waiting agent polls for a newer release.
  pollSeconds: 15

# Image of all Deployments, of `helm test`, and of Jobs unless their policy overrides it.
image:
  # Name of the image, including its registry unless global.imageRegistry is set.
  repository: datavector-aggregator
  # Tag of the image; by default the chart's appVersion.
  tag: ""
  # Digest of the image, such as sha256:0123...; it takes precedence over the tag.
  digest: ""
  # Digest of the image for serving.gpu, whose name is image.repository with the suffix -gpu. With serving.gpu.enabled,
  # set both digests or neither.
  gpuDigest: ""
  # Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent

# Values shared with the agent's chart, so that one values file or parent chart can set them for both.
global:
  # Registry prefixed to the image name, such as registry.example.org/mirror.
  imageRegistry: ""
  # Secrets for a private registry, as a list of {name: ...}. Jobs use them too.
  imagePullSecrets: []

# Security context of all Pods, including Jobs. If the cluster assigns user and groups itself, as OpenShift does, set
# runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# Log format of the receiver and the operator: text, or json with one object per line.
logFormat: text

# Lowest level that the receiver and the operator log: debug, info, warning or error.
logLevel: info

# The gRPC endpoint for hospitals. It has one replica, because it owns the partial uploads.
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
  # Affinity of the Pod, in addition to the podAffinity that keeps Pods on the volume's node.
  affinity: {}
  # PriorityClass of the Pod.
  priorityClassName: ""
  # Annotations of the Pod.
  podAnnotations: {}
  # Additional labels of the Pod.
  podLabels: {}
  # Additional environment variables, as a list of {name: ..., value: ...}.
  extraEnv: []

# The operator, which decides what to merge and starts the Jobs. It has one replica.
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
  # Affinity of the Pod, in addition to the podAffinity that keeps Pods on the volume's node.
  affinity: {}
  # PriorityClass of the Pod.
  priorityClassName: ""
  # Annotations of the Pod.
  podAnnotations: {}
  # Additional labels of the Pod.
  podLabels: {}
  # Additional environment variables, as a list of {name: ..., value: ...}.
  extraEnv: []
  # Interval in seconds at which the store is scanned for new data from hospitals.
  pollSeconds: 5
  # Seconds after which files that no resource refers to are deleted.
  graceSeconds: 86400

# An in-cluster inference server for the served model of each policy; see docs/operate-the-aggregator.md#serving.
serving:
  # Create the Deployment and Service <release>-serving, with HTTP on port 8000 and gRPC on 8001.
  enabled: false
  # Name of the one MergePolicy to serve. The servers then download its model from the receiver, and run on any node; see
  # docs/operate-the-aggregator.md#serving-on-any-node. By default they mount the store, and serve all policies.
  policy: ""
  # With serving.policy: name of a Secret with tls.crt, tls.key and ca.crt of the read-only client <release>-reader. By
  # default <release>-reader-tls, which tls.certManager issues if it is set.
  readerSecret: ""
  # Number of Pods; with autoscaling, their minimum.
  replicas: 1
  # Scaling with the load. It requires serving.policy.
  autoscaling:
    # Create a HorizontalPodAutoscaler.
    enabled: false
    # Maximum number of Pods.
    maxReplicas: 20
    # The autoscaler's metrics. By default it aims at 80% of the CPU request, and needs the cluster's metrics server.
    metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 80}}}]
  # Name of a Secret whose key `token` holds bearer tokens, one per line. Required, unless serving.open is set. Health
  # checks and metrics need no token.
  token: ""
  # Without serving.token, answer everybody who can reach the server.
  open: false
  # Name of a Secret with tls.crt and tls.key; by default TLS is off.
  tls: ""
  # Also serve the web UI. It requires serving.token.
  web: false
  # Maximum request size in MiB.
  largest: 64
  # Stop serving after this many days without a sign of life from the aggregator, since a revocation would go unnoticed;
  # 0 for no limit.
  maxStaleDays: 7
  # Allowed clients, as a list of NetworkPolicyPeers; by default every Pod in the cluster. An empty list allows any
  # source, which a load balancer or an ingress outside the Pod network needs.
  from: [{namespaceSelector: {}}]
  # The Service through which clients reach the server.
  service:
    # ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    # Annotations of the Service, e.g. for a cloud load balancer.
    annotations: {}
  # Inference on an NVIDIA GPU: see docs/operate-the-aggregator.md#serving-on-a-gpu.
  gpu:
    # Give each Pod one GPU, and the image with the CUDA libraries: image.repository with the suffix -gpu.
    enabled: false
    # Name of the GPU resource in this cluster.
    resource: nvidia.com/gpu
    # RuntimeClass of Pods with a GPU, such as nvidia, where the cluster needs one.
    runtimeClassName: ""
  # CPU and memory; see docs/operate-the-aggregator.md#sizing. Add about 230 MiB for each further policy, or 950 MiB for each ViT-B
  # policy. Images in requests need memory too. An empty CPU request means 100m, or 500m with autoscaling.
  resources:
    requests:
      cpu: ""
      memory: 768Mi
    limits:
      memory: 4Gi
  # Labels that the node must have.
  nodeSelector: {}
  # Taints that the Pods tolerate.
  tolerations: []
  # Affinity of the Pods, in addition to the chart's, which keeps them on the volume's node or spreads them over zones.
  affinity: {}
  # PriorityClass of the Pods.
  priorityClassName: ""
  # Annotations of the Pods.
  podAnnotations: {}
  # Additional labels of the Pods.
  podLabels: {}
  # Additional environment variables, as a list of {name: ..., value: ...}.
  extraEnv: []

# The Pod of `helm test`.
test:
  # CPU and memory, which a ResourceQuota may require.
  resources: {}

# Annotations of the ServiceAccounts, such as eks.amazonaws.com/role-arn; see docs/backup-and-restore.md#workload-identity.
serviceAccountAnnotations:
  # For the receiver, whose Pod also restores backups.
  receiver: {}
  # For the operator.
  operator: {}
  # For the inference servers.
  serving: {}
  # For merge Jobs.
  job: {}
  # For backup Jobs.
  backup: {}

# Roles for users: <release>-viewer, <release>-steward (accepts and withdraws vectors) and <release>-editor. Grant
# them with `kubectl create rolebinding`.
roles:
  # Create the Roles.
  enabled: true

# Ingress and egress rules. The operator may reach the API server, backup and restore may reach the object store, and
# Jobs have no network access. serving.from controls access to the inference server.
networkPolicy:
  # Create NetworkPolicies.
  enabled: true
  # Allowed sources for the receiver's port, as a list of NetworkPolicyPeers; by default any.
  exchangeFrom: []
  # Names of the namespaces that may read the metrics.
  metricsNamespaces: [monitoring]
  # Ports of the Kubernetes API server.
  apiServerPorts: [443, 6443]
  # The object store of backup.to, as a list of NetworkPolicyPeers; by default any destination. This also applies to the
  # receiver's Pod, which runs the restore.
  backupTo: []

# PodDisruptionBudgets. Off by default: with one replica they can only block a node drain, and both Pods restart
# without data loss. Inference servers with serving.policy always have one.
podDisruptionBudget:
  # Create one for the receiver and one for the operator.
  enabled: false

# Scrape configuration for the Prometheus Operator.
serviceMonitor:
  # Create a ServiceMonitor.
  enabled: false
  # Labels by which Prometheus selects it.
  labels: {}
  # Scrape interval.
  interval: 30s

# The alerts of rules.yaml, for the Prometheus Operator.
prometheusRule:
  # Create a PrometheusRule.
  enabled: false
  # Labels by which Prometheus selects it.
  labels: {}
  # Days without a call from a hospital after which DataVectorHospitalAway fires.
  hospitalAwayDays: 30
  # Hours without a backup after which DataVectorBackupOld fires. Set it above the interval of backup.schedule.
  backupHours: 2
  # Base URL of the docs/ folder, such as https://git.example.org/datavector/docs. If set, each alert has a
  # runbook_url.
  docsUrl: ""
