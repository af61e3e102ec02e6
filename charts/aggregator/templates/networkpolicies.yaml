{{- if .Values.networkPolicy.enabled }}
{{- range $part := include "aggregator.parts" . | fromJsonArray }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}-{{ $part }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" $ "part" $part) | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "aggregator.selector" (dict "root" $ "part" $part) | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    {{- if eq $part "receiver" }}
    - ports: [{port: 8443}]
      {{- with $.Values.networkPolicy.exchangeFrom }}
      from:
        {{- toYaml . | nindent 8 }}
        - podSelector:
            matchLabels:
              {{- include "aggregator.selector" (dict "root" $ "part" "test") | nindent 14 }}
        {{- if include "aggregator.reader" $ }}
        - podSelector:
            matchLabels:
              {{- include "aggregator.selector" (dict "root" $ "part" "serving") | nindent 14 }}
        {{- end }}
      {{- end }}
    {{- else if eq $part "serving" }}
    - ports: [{port: 8000}, {port: 8001}]
      {{- with $.Values.serving.from }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    - ports: [{port: 9090}]
      from:
        - podSelector:
            matchLabels:
              {{- include "aggregator.selector" (dict "root" $ "part" "test") | nindent 14 }}
        {{- with $.Values.networkPolicy.metricsNamespaces }}
        - namespaceSelector:
            matchExpressions: [{key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}]
        {{- end }}
  {{- if eq $part "operator" }}
  egress:
    - {{ include "aggregator.dnsEgress" $ }}
    - ports:
        {{- range $.Values.networkPolicy.apiServerPorts }}
        - {port: {{ . }}}
        {{- end }}
  {{- else if and (eq $part "serving") (include "aggregator.reader" $) }}
  egress:
    - {{ include "aggregator.dnsEgress" $ }}
    - ports: [{port: 8443}]
      to:
        - podSelector:
            matchLabels:
              {{- include "aggregator.selector" (dict "root" $ "part" "receiver") | nindent 14 }}
  {{- else if and (eq $part "receiver") (include "aggregator.restores" $) }}
  {{- include "aggregator.backupEgress" $ | nindent 2 }}
  {{- end }}
{{- end }}
{{- if include "aggregator.backupPlace" . }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" . "part" "backup") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "aggregator.selector" (dict "root" . "part" "backup") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  {{- include "aggregator.backupEgress" . | nindent 2 }}
{{- end }}
---
# Jobs only read and write the store.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-job
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" . "part" "job") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: datavector-job
      app.kubernetes.io/managed-by: datavector
  policyTypes: [Ingress, Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" . "part" "test") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "aggregator.selector" (dict "root" . "part" "test") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress:
    - {{ include "aggregator.dnsEgress" $ }}
    - ports: [{port: {{ .Values.service.port }}}, {port: 8443}, {port: 9090}]
{{- end }}
