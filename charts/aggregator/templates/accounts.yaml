{{- /* Service accounts and RBAC. Only the operator has permissions: those in roles/, which tests and manual installations also apply. */ -}}
{{- range $part := concat (include "aggregator.parts" . | fromJsonArray) (list "job" "backup") }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $.Release.Name }}-{{ $part }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" $ "part" $part) | nindent 4 }}
  {{- $annotations := deepCopy (get $.Values.serviceAccountAnnotations $part) }}
  {{- if eq $part "operator" }}  {{- /* the only volume its Jobs may mount: see charts/crds */}}
  {{- $_ := set $annotations "datavector.dev/store" (include "aggregator.storeClaim" $) }}
  {{- end }}
  {{- with $annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false  # the operator's Pod overrides this
{{- include "aggregator.imagePullSecrets" $ }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" . "part" "operator") | nindent 4 }}
rules:
  {{- (.Files.Get "roles/operator.yaml" | replace "datavector-denied" (printf "%s-denied" .Release.Name) | fromYaml).rules | toYaml | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" . "part" "operator") | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-operator}
subjects:
  - {kind: ServiceAccount, name: {{ .Release.Name }}-operator, namespace: {{ .Release.Namespace }}}
