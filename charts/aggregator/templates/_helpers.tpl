{{/* Labels, names, and fragments that the Deployments share. Templates that depend on the component ("part") take
     (dict "root" $ "part" "receiver"). */}}

{{/* The components that run as Deployments, as a JSON list. */}}
{{- define "aggregator.parts" -}}
{{- concat (list "receiver" "operator") (ternary (list "serving") list .Values.serving.enabled) | toJson -}}
{{- end -}}

{{- define "aggregator.selector" -}}
app.kubernetes.io/name: datavector-{{ .part }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
{{- end -}}

{{- define "aggregator.labels" -}}
{{ include "aggregator.selector" . }}
app.kubernetes.io/part-of: datavector
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ .root.Chart.Name }}-{{ .root.Chart.Version }}
{{- end -}}

{{/* The labels by which the metrics Service selects the Pods of all Deployments. */}}
{{- define "aggregator.measured" -}}
app.kubernetes.io/instance: {{ .Release.Name }}
datavector.dev/metrics: "true"
{{- end -}}

{{- define "aggregator.storeClaim" -}}
{{ .Values.store.existingClaim | default (printf "%s-store" .Release.Name) }}
{{- end -}}

{{- define "aggregator.tlsSecret" -}}
{{ .Values.tls.secret | default (empty .Values.tls.certManager.issuerRef.name | ternary "aggregator-tls" (printf "%s-tls" .Release.Name)) }}
{{- end -}}

{{- define "aggregator.signingSecret" -}}
{{ .Values.signing.secret | default (empty .Values.tls.certManager.issuerRef.name | ternary "releases-tls" (printf "%s-releases" .Release.Name)) }}
{{- end -}}

{{/* The name of the read-only client as which the inference servers follow the receiver; empty if they do not. */}}
{{- define "aggregator.reader" -}}
{{ if and .Values.serving.enabled .Values.serving.policy }}{{ .Release.Name }}-reader{{ end }}
{{- end -}}

{{- define "aggregator.readerSecret" -}}
{{ .Values.serving.readerSecret | default (printf "%s-tls" (include "aggregator.reader" .)) }}
{{- end -}}

{{/* The Deployments that mount the store, as a JSON list. */}}
{{- define "aggregator.storeParts" -}}
{{- $parts := include "aggregator.parts" . | fromJsonArray -}}
{{- empty .Values.serving.policy | ternary $parts (without $parts "serving") | toJson -}}
{{- end -}}

{{- define "aggregator.mountsStore" -}}
{{ if has .part (include "aggregator.storeParts" .root | fromJsonArray) }}true{{ end }}
{{- end -}}

{{- define "aggregator.image" -}}
{{ with .Values.global.imageRegistry }}{{ . }}/{{ end }}{{ .Values.image.repository }}{{ with .Values.image.digest }}@{{ . }}{{ else }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ end }}
{{- end -}}

{{/* The image of the inference server. The one for GPUs is named after the other, and has the same tag. */}}
{{- define "aggregator.servingImage" -}}
{{- $image := .Values.image -}}
{{- if .Values.serving.gpu.enabled -}}
{{- $image = dict "repository" (printf "%s-gpu" $image.repository) "tag" $image.tag "digest" $image.gpuDigest -}}
{{- end -}}
{{ include "aggregator.image" (dict "Chart" .Chart "Values" (dict "global" .Values.global "image" $image)) }}
{{- end -}}

{{/* A quantity, such as 1.5Gi or 500m, as a plain number. */}}
{{- define "aggregator.number" -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{- $factors := dict "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- mulf (toString . | trimSuffix $unit | float64) (get $factors $unit) -}}
{{- end -}}

{{/* The resources of the inference server, which uses at most one GPU.
     The autoscaler's target is a share of the CPU request, and nodes are added by requests, so autoscaling asks for more.
     A user's limit may be below a default request, which Kubernetes would reject, so the request is then lowered. */}}
{{- define "aggregator.servingResources" -}}
{{- $resources := deepCopy .resources -}}
{{- $requests := $resources.requests | default dict -}}
{{- $limits := $resources.limits | default dict -}}
{{- $autoscaled := not (empty .autoscaling.enabled) -}}
{{- $isEmpty := eq (toString (dig "cpu" "absent" $requests)) "" -}}
{{- if or $isEmpty (and $autoscaled (not $requests.cpu) (not $limits.cpu)) -}}
{{- $_ := set $resources "requests" (set $requests "cpu" (ternary "500m" "100m" $autoscaled)) -}}
{{- end -}}
{{- range $name, $limit := pick $limits "cpu" "memory" -}}
{{- if and $limit (lt (include "aggregator.number" $limit | float64) (include "aggregator.number" (get $requests $name) | float64)) -}}
{{- $_ := set $requests $name $limit -}}
{{- end -}}
{{- end -}}
{{- if .gpu.enabled -}}
{{- $_ := set $resources "limits" (merge (dict .gpu.resource 1) $limits) -}}
{{- end -}}
{{- toYaml $resources -}}
{{- end -}}

{{/* Names of the Service inside the cluster, as a JSON list. */}}
{{- define "aggregator.serviceNames" -}}
{{- $short := printf "%s-receiver" .Release.Name -}}
{{- $full := printf "%s.%s.svc" $short .Release.Namespace -}}
{{- list $full $short (printf "%s.%s" $short .Release.Namespace) (printf "%s.cluster.local" $full) | toJson -}}
{{- end -}}

{{/* The host name that agents in this cluster connect to. */}}
{{- define "aggregator.serviceName" -}}
{{ include "aggregator.serviceNames" . | fromJsonArray | first }}
{{- end -}}

{{/* A setting as an environment value: a string as it is, otherwise JSON. Helm alone would write 1000000 as 1e+06. */}}
{{- define "aggregator.setting" -}}
{{- if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end -}}
{{- end -}}

{{- define "aggregator.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end -}}

{{- define "aggregator.podMetadata" -}}
{{- $values := get .root.Values .part -}}
{{- $annotations := dict "kubectl.kubernetes.io/default-container" .part -}}
labels:
  {{- include "aggregator.selector" . | nindent 2 }}
  app.kubernetes.io/part-of: datavector
  app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
  datavector.dev/metrics: "true"
  {{- if include "aggregator.mountsStore" . }}
  datavector.dev/store: "true"
  {{- else }}
  {{- $_ := set $annotations "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "release" }}
  {{- end }}
  {{- with $values.podLabels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
annotations:
  {{- merge $annotations $values.podAnnotations | toYaml | nindent 2 }}
{{- end -}}

{{/* The spec of a Deployment's Pods without containers and volumes. Only the operator has an API token. */}}
{{- define "aggregator.pod" -}}
serviceAccountName: {{ .root.Release.Name }}-{{ .part }}
automountServiceAccountToken: {{ eq .part "operator" }}
{{ include "aggregator.placement" . }}
{{- $scheduling := include "aggregator.spread" . | fromYaml }}
{{- if include "aggregator.mountsStore" . }}
{{- $scheduling = dict "affinity" (include "aggregator.besideStore" .root | fromYaml) }}
{{- end }}
{{- with merge $scheduling.affinity (deepCopy (get .root.Values .part).affinity) }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $scheduling.topologySpreadConstraints }}
topologySpreadConstraints:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Spreads the Pods of each rollout over nodes and zones, where there is room. Zones are no second spread constraint,
     because the scheduler would then ignore both on nodes without a zone. */}}
{{- define "aggregator.spread" -}}
{{- $selector := include "aggregator.selector" . | fromYaml | toJson -}}
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: {matchLabels: {{ $selector }}}
    matchLabelKeys: [pod-template-hash]
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: topology.kubernetes.io/zone
          labelSelector: {matchLabels: {{ $selector }}}
          matchLabelKeys: [pod-template-hash]
      {{- /* The user's terms, because `merge` does not join lists. */}}
      {{- range ((get .root.Values .part).affinity.podAntiAffinity).preferredDuringSchedulingIgnoredDuringExecution }}
      - {{ toJson . }}
      {{- end }}
{{- end -}}

{{- define "aggregator.imagePullSecrets" -}}
{{- with .Values.global.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* A part's node selector, as JSON. Pods that share a ReadWriteOnce volume need a node that suits them all. */}}
{{- define "aggregator.nodeSelector" -}}
{{- $selector := deepCopy ((get .root.Values .part).nodeSelector | default dict) -}}
{{- if and (include "aggregator.besideStore" .root) (include "aggregator.mountsStore" .) -}}
{{- range include "aggregator.storeParts" .root | fromJsonArray -}}
{{- $selector = merge $selector (get $.root.Values .).nodeSelector -}}
{{- end -}}
{{- end -}}
{{- toJson $selector -}}
{{- end -}}

{{/* A part's tolerations, as JSON. GPU nodes are tainted, and a GPU server that mounts a ReadWriteOnce volume takes the
     other Pods there. */}}
{{- define "aggregator.tolerations" -}}
{{- $tolerations := (get .root.Values .part).tolerations -}}
{{- $serving := .root.Values.serving -}}
{{- if and $serving.enabled $serving.gpu.enabled (or (eq .part "serving") (include "aggregator.serverTiedToStore" .root)) -}}
{{- $tolerations = concat $tolerations $serving.tolerations -}}
{{- range list "nvidia.com/gpu" $serving.gpu.resource -}}
{{- $tolerations = append $tolerations (dict "key" . "operator" "Exists" "effect" "NoSchedule") -}}
{{- end -}}
{{- end -}}
{{- uniq $tolerations | toJson -}}
{{- end -}}

{{- define "aggregator.serverTiedToStore" -}}
{{ if and (include "aggregator.besideStore" .) (not .Values.serving.policy) }}true{{ end }}
{{- end -}}

{{/* Pod spec fields common to every Pod, including that of `helm test`: pull secrets, security context, scheduling. */}}
{{- define "aggregator.placement" -}}
{{- $values := get .root.Values .part -}}
enableServiceLinks: false
{{- include "aggregator.imagePullSecrets" .root }}
{{- with $values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
securityContext:
  {{- toYaml .root.Values.podSecurityContext | nindent 2 }}
{{- with include "aggregator.nodeSelector" . | fromJson }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with include "aggregator.tolerations" . | fromJsonArray }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Only one node can mount a ReadWriteOnce volume. With this affinity the first Pod that mounts the store may go to any
     node, and the receiver, the operator and the Jobs follow it. */}}
{{- define "aggregator.besideStore" -}}
{{- if not (has "ReadWriteMany" .Values.store.accessModes) -}}
podAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    - topologyKey: kubernetes.io/hostname
      labelSelector: {matchLabels: {datavector.dev/store: "true"}}
{{- end -}}
{{- end -}}

{{/* Non-empty if this upgrade takes the Pods of a ReadWriteOnce volume to other nodes, and running servers mount it. */}}
{{- define "aggregator.storeMoves" -}}
{{- $servers := lookup "apps/v1" "Deployment" .Release.Namespace (printf "%s-serving" .Release.Name) -}}
{{- if and (include "aggregator.besideStore" .) (dig "spec" "template" "metadata" "labels" "datavector.dev/store" "" $servers) -}}
{{- range $part := include "aggregator.storeParts" . | fromJsonArray -}}
{{- $name := printf "%s-%s" $.Release.Name $part -}}
{{- with lookup "apps/v1" "Deployment" $.Release.Namespace $name -}}
{{- if ne (include "aggregator.nodeSelector" (dict "root" $ "part" $part)) (toJson (.spec.template.spec.nodeSelector | default dict)) }}true{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The Pod spec fields that the chart sets for Jobs, as JSON. Jobs must follow the operator, so they share its tolerations. */}}
{{- define "aggregator.jobPod" -}}
{{- $affinity := include "aggregator.besideStore" . | fromYaml -}}
{{- $tolerations := include "aggregator.tolerations" (dict "root" . "part" "operator") | fromJsonArray -}}
{{- dict "securityContext" .Values.podSecurityContext "affinity" $affinity "tolerations" $tolerations | toJson -}}
{{- end -}}

{{/* The backup target; empty if backups are off. */}}
{{- define "aggregator.backupPlace" -}}
{{ empty .Values.backup.existingClaim | ternary .Values.backup.to "/backup" }}
{{- end -}}

{{/* Non-empty if the receiver's Pod restores an empty store before it starts. */}}
{{- define "aggregator.restores" -}}
{{ if and (include "aggregator.backupPlace" .) (ne .Values.backup.restore "never") }}true{{ end }}
{{- end -}}

{{/* The container for backup and restore, without its name and arguments. */}}
{{- define "aggregator.backupContainer" -}}
image: {{ include "aggregator.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
env:
  - {name: HOME, value: /tmp}
  {{- if .Values.backup.caConfigMap }}
  - {name: AWS_CA_BUNDLE, value: /backup-ca/ca.crt}
  {{- end }}
{{- with .Values.backup.secret }}
envFrom: [{secretRef: {name: {{ . }}}}]
{{- end }}
resources:
  {{- toYaml .Values.backup.resources | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- include "aggregator.containerSecurity" . | nindent 2 }}
volumeMounts:
  - {name: store, mountPath: /store}
  - {name: tmp, mountPath: /tmp}
  {{- if .Values.backup.existingClaim }}
  - {name: backup, mountPath: /backup}
  {{- end }}
  {{- if .Values.backup.caConfigMap }}
  - {name: backup-ca, mountPath: /backup-ca, readOnly: true}
  {{- end }}
{{- end -}}

{{/* The volumes of the backup container, other than store and tmp. */}}
{{- define "aggregator.backupVolumes" -}}
{{- with .Values.backup.existingClaim }}
- name: backup
  persistentVolumeClaim: {claimName: {{ . }}}
{{- end }}
{{- with .Values.backup.caConfigMap }}
- name: backup-ca
  configMap: {name: {{ . }}, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}
{{- end -}}

{{/* The egress rule for DNS. OpenShift's DNS Pods listen on 5353. */}}
{{- define "aggregator.dnsEgress" -}}
ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}, {port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}]
{{- end -}}

{{/* Egress rules for backup and restore: DNS and the object store, or none if the target is a volume. */}}
{{- define "aggregator.backupEgress" -}}
{{- if .Values.backup.existingClaim -}}
egress: []
{{- else -}}
egress:
  - {{ include "aggregator.dnsEgress" . }}
  - ports: [{port: {{ .Values.backup.port }}}]
    {{- with .Values.networkPolicy.backupTo }}
    to:
      {{- toYaml . | nindent 6 }}
    {{- end }}
{{- end }}
{{- end -}}
