{{/* The parts of the hospital's inference server. */}}

{{- define "agent.servingSelector" -}}
{{ include "agent.selector" . }}
app.kubernetes.io/component: serving
{{- end -}}

{{- define "agent.servingMetadata" -}}
name: {{ .Release.Name }}-serving
namespace: {{ .Release.Namespace }}
labels:
  {{- include "agent.labels" . | nindent 2 }}
  app.kubernetes.io/component: serving
{{- end -}}

{{- define "agent.readerSecret" -}}
{{ .Values.serving.readerSecret | default (printf "%s-serving-tls" .Release.Name) }}
{{- end -}}

{{/* The server's Secrets, by the name of their volume and folder. */}}
{{- define "agent.servingSecrets" -}}
tls: {{ include "agent.readerSecret" . | quote }}
{{- range $volume, $secret := dict "token" .Values.serving.token "https" .Values.serving.tls "pacs-tls" .Values.serving.pacs.tls }}
{{- if $secret }}
{{ $volume }}: {{ $secret | quote }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Its settings files. A string in JSON is one in TOML too. */}}
{{- define "agent.servingSettings" -}}
server.toml: |
  aggregator = {{ toJson .Values.aggregator }}
  {{- with .Values.policy }}
  policy = {{ toJson . }}
  {{- end }}
  state = "/state"
  log_format = {{ toJson .Values.logFormat }}
  log_level = {{ toJson .Values.logLevel }}
  tls = {certificate = "/tls/tls.crt", key = "/tls/tls.key", ca = "/tls/ca.crt"}
{{- with .Values.serving.pacs }}
{{- if .enabled }}
pacs.toml: |
  spool_dir = "/serving/spool"
  listen = "0.0.0.0:11112"
  ae_title = {{ toJson .aeTitle }}
  series = {{ toJson .series }}
  quiet_seconds = {{ toJson .quietSeconds }}
  results = {ae_title = {{ toJson .results.aeTitle }}, address = {{ toJson .results.address }}}
  {{- if .tls }}
  tls = {certificate = "/pacs-tls/tls.crt", key = "/pacs-tls/tls.key", ca = "/pacs-tls/ca.crt"}
  {{- end }}
  [senders]
  {{- range $title, $host := .senders }}
  {{ toJson $title }} = {{ toJson $host }}
  {{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* NetworkPolicyPeers, as JSON. Takes (dict "peers" ... "hosts" ...): the given peers, or else the hosts' addresses. */}}
{{- define "agent.pacsPeers" -}}
{{- $peers := .peers -}}
{{- if not .peers -}}
{{- range sortAlpha .hosts | uniq -}}
{{- if not (regexMatch "^[0-9.]+$|:" .) }}{{ fail (printf "a network policy cannot name the host %q: give its IP address, or set serving.pacs.peers" .) }}{{ end -}}
{{- $peers = append $peers (dict "ipBlock" (dict "cidr" (printf "%s/%d" (trimAll "[]" .) (contains ":" . | ternary 128 32)))) -}}
{{- end -}}
{{- end -}}
{{- toJson $peers -}}
{{- end -}}

{{/* Non-empty if agent and server share a volume that only one node can mount. */}}
{{- define "agent.sharesNode" -}}
{{ if and .Values.serving.enabled (not (has "ReadWriteMany" .Values.state.accessModes)) }}true{{ end }}
{{- end -}}

{{/* A label of both Pods for all that decides on the node of an agent that always runs. If it changes, both are replaced,
     and the new Pods ignore the terminating ones, which would otherwise hold them on the old node. */}}
{{- define "agent.placementLabel" -}}
{{- if and (include "agent.sharesNode" .) (eq .Values.mode "deployment") -}}
datavector.dev/placement: {{ pick .Values "gpu" "resources" "nodeSelector" "affinity" "tolerations" | toJson | sha256sum | trunc 8 | quote }}
{{- end -}}
{{- end -}}

{{/* A Pod's affinity. Takes (dict "root" $ "neighbours" ...). The neighbours are the components whose node
     the Pod must share, if agent and server share the state volume. A Pod that is among its own neighbours may go to any
     node while none of them runs. */}}
{{- define "agent.affinity" -}}
{{- $affinity := deepCopy .root.Values.affinity -}}
{{- if include "agent.sharesNode" .root -}}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- $component := dict "key" "app.kubernetes.io/component" "operator" "In" "values" .neighbours -}}
{{- $labels := merge (include "agent.selector" .root | fromYaml) (include "agent.placementLabel" .root | fromYaml) -}}
{{- $selector := dict "matchLabels" $labels "matchExpressions" (list $component) -}}
{{- $terms := append (dig "podAffinity" $required list $affinity) (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector) -}}
{{- $affinity = mergeOverwrite $affinity (dict "podAffinity" (dict $required $terms)) -}}
{{- end -}}
{{- with $affinity -}}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end -}}
{{- end -}}
