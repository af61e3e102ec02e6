{{/* Labels, names, and the parts of a Pod that all modes share. */}}

{{- define "agent.selector" -}}
app.kubernetes.io/name: datavector-agent
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "agent.labels" -}}
{{ include "agent.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{- define "agent.stateClaim" -}}
{{ .Values.state.existingClaim | default (printf "%s-state" .Release.Name) }}
{{- end -}}

{{/* A PersistentVolume's source cannot change, so the name says which folder it is. */}}
{{- define "agent.dataVolume" -}}
{{ .Release.Name }}-data-{{ printf "%s %s %s" .Values.data.hostPath .Values.data.nfs.server .Values.data.nfs.path | sha256sum | trunc 8 }}
{{- end -}}

{{- define "agent.dataClaim" -}}
{{ .Values.data.existingClaim | default (include "agent.dataVolume" .) }}
{{- end -}}

{{- define "agent.tlsSecret" -}}
{{- $owner := empty .Values.tls.certManager.issuerRef.name | ternary (.Values.hospital | default .Release.Name) .Release.Name -}}
{{ .Values.tls.secret | default (printf "%s-tls" $owner) }}
{{- end -}}

{{- define "agent.image" -}}
{{ with .Values.global.imageRegistry }}{{ . }}/{{ end }}{{ .Values.image.repository }}{{ with .Values.image.digest }}@{{ . }}{{ else }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ end }}
{{- end -}}

{{/* A setting in the environment: text, or JSON. Helm alone would write 1000000 as 1e+06. */}}
{{- define "agent.setting" -}}
{{- if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end -}}
{{- end -}}

{{- define "agent.proxySettings" -}}
{{- with .Values.proxy }}
{{- if .existingSecret }}
- name: https_proxy
  valueFrom: {secretKeyRef: {name: {{ .existingSecret }}, key: https_proxy}}
{{- else if .https }}
- name: https_proxy
  value: {{ .https | quote }}
{{- end }}
{{- if .noProxy }}
- name: no_proxy
  value: {{ .noProxy | quote }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The environment: the settings of docs/reference.md. A new setting in one of the four groups needs no line here. */}}
{{- define "agent.env" -}}
{{- $root := .root -}}
{{- with $root.Values -}}
- name: HOME
  value: /tmp
{{- if or $.device (not (int .gpu.count)) }}
- name: NVIDIA_VISIBLE_DEVICES  # the image says "all", which the node's runtime might obey
  value: void
{{- end }}
- name: DATAVECTOR_AGENT_AGGREGATOR
  value: {{ .aggregator | quote }}
{{- range $name := list "hospital" "policy" "base" }}
{{- with get $root.Values $name }}
- name: DATAVECTOR_AGENT_{{ upper $name }}
  value: {{ . | quote }}
{{- end }}
{{- end }}
- name: DATAVECTOR_AGENT_STATE
  value: /state
- name: DATAVECTOR_AGENT_METRICS_PORT
  value: "9090"
- name: DATAVECTOR_AGENT_TLS__CERTIFICATE
  value: /tls/tls.crt
- name: DATAVECTOR_AGENT_TLS__KEY
  value: /tls/tls.key
- name: DATAVECTOR_AGENT_TLS__CA
  value: /tls/ca.crt
- name: DATAVECTOR_AGENT_DATA__PATH
  value: {{ printf "/data/%s" .data.path | trimSuffix "/" | quote }}
{{- with .data.root }}
- name: DATAVECTOR_AGENT_DATA__ROOT
  value: {{ printf "/data/%s" . | quote }}
{{- end }}
{{- with .datasheet }}
- name: DATAVECTOR_AGENT_DATASHEET
  value: {{ printf "/data/%s" . | quote }}
{{- end }}
{{- range $group := list "data" "training" "evaluation" "privacy" }}
{{- range $key, $value := omit (get $root.Values $group) "hostPath" "nfs" "existingClaim" "path" "root" }}
{{- if and (eq $key "device") (eq (toString $value) "auto") (int $root.Values.gpu.count) }}{{ $value = "cuda" }}{{ end }}
{{- $value = ternary $.device $value (and (eq $key "device") (hasKey $ "device")) }}
{{- if not (has (toJson $value) (list "{}" "[]" `""`)) }}
- name: DATAVECTOR_AGENT_{{ upper $group }}__{{ $key | snakecase | upper }}
  value: {{ include "agent.setting" $value | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- range $key, $value := pick . "personalisedModel" "logFormat" "logLevel" }}
- name: DATAVECTOR_AGENT_{{ $key | snakecase | upper }}
  value: {{ $value | quote }}
{{- end }}
{{- include "agent.proxySettings" $root }}
{{- with .extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "agent.resources" -}}
{{- $resources := deepCopy .Values.resources -}}
{{- if gt (int .Values.gpu.count) 0 -}}
{{- $gpus := dict .Values.gpu.resource (int .Values.gpu.count) -}}
{{- $_ := set $resources "limits" (merge $gpus ($resources.limits | default dict)) -}}
{{- end -}}
{{- toYaml $resources -}}
{{- end -}}

{{/* The fields that all containers share. */}}
{{- define "agent.containerDefaults" -}}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* A container. Takes (dict "root" $ "name" ... "args" (list ...)); "device" replaces training.device. */}}
{{- define "agent.container" -}}
{{- $root := .root -}}
- name: {{ .name }}
  image: {{ include "agent.image" $root }}
  imagePullPolicy: {{ $root.Values.image.pullPolicy }}
  args: {{ toJson .args }}
  env:
    {{- include "agent.env" . | nindent 4 }}
  {{- if eq .name "agent" }}
  ports:
    - {name: metrics, containerPort: 9090}
  {{- if eq $root.Values.mode "deployment" }}
  readinessProbe:  # every check has passed: certificate, aggregator, base model, images
    httpGet: {path: /ready, port: metrics}
    periodSeconds: 5
    timeoutSeconds: 5
  {{- end }}
  {{- end }}
  resources:
    {{- ternary (include "agent.resources" $root) (toYaml $root.Values.test.resources) (eq .name "agent") | nindent 4 }}
  {{- include "agent.containerDefaults" $root | nindent 2 }}
  volumeMounts:
    - {name: state, mountPath: /state}
    - {name: data, mountPath: /data, readOnly: true}
    - {name: tls, mountPath: /tls, readOnly: true}
    - {name: tmp, mountPath: /tmp}
    - {name: shm, mountPath: /dev/shm}
    {{- with $root.Values.extraVolumeMounts }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end -}}

{{- define "agent.podMetadata" -}}
labels:
  {{- include "agent.selector" . | nindent 2 }}
  app.kubernetes.io/component: agent
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
  {{- with merge (include "agent.placementLabel" . | fromYaml) .Values.podLabels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with .Values.podAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* A Pod's spec without containers and volumes, for restricted Pod Security. The Pod has no API token. */}}
{{- define "agent.podWithoutVolumes" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with .Values.global.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- $tolerations := .Values.tolerations }}
{{- if or (int .Values.gpu.count) (and .Values.serving.enabled .Values.serving.gpu.enabled) }}
{{- /* A cluster adds such a toleration only to Pods that request a GPU, but the others need the same volume. */}}
{{- range list "nvidia.com/gpu" .Values.gpu.resource }}
{{- $tolerations = append $tolerations (dict "key" . "operator" "Exists" "effect" "NoSchedule") }}
{{- end }}
{{- end }}
{{- with uniq $tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "agent.pod" -}}
{{ include "agent.podWithoutVolumes" . }}
volumes:
  - name: state
    persistentVolumeClaim: {claimName: {{ include "agent.stateClaim" . }}}
  - name: data  # read-only here too, or the kubelet would change the group of the hospital's files
    persistentVolumeClaim: {claimName: {{ include "agent.dataClaim" . }}, readOnly: true}
  - name: tls
    secret: {secretName: {{ include "agent.tlsSecret" . }}, defaultMode: 0440}
  - name: tmp
    emptyDir: {}
  - name: shm
    emptyDir: {medium: Memory, sizeLimit: {{ .Values.sharedMemory }}}
  {{- range deepCopy .Values.extraVolumes }}
  {{- with .persistentVolumeClaim }}{{ if not (hasKey . "readOnly") }}{{ $_ := set . "readOnly" true }}{{ end }}{{ end }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}

{{/* The spec of Pods that train. */}}
{{- define "agent.trainingPod" -}}
{{ include "agent.pod" . }}
{{- if and .Values.gpu.runtimeClassName (gt (int .Values.gpu.count) 0) }}
runtimeClassName: {{ .Values.gpu.runtimeClassName }}
{{- end }}
{{- with include "agent.affinity" (dict "root" . "neighbours" (list "agent" "serving")) }}
{{ . }}
{{- end }}
{{- end -}}

{{/* A lost node does not count as a failure. A wrong setting (exit code 2) fails the Job at once. */}}
{{- define "agent.podFailurePolicy" -}}
podFailurePolicy:
  rules:
    - action: Ignore
      onPodConditions: [{type: DisruptionTarget, status: "True"}]
    - action: FailJob
      onExitCodes: {operator: In, values: [2]}
{{- end -}}
