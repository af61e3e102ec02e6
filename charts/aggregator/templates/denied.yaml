# The deny list. Manual edits apply immediately.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-denied
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" . "part" "receiver") | nindent 4 }}
data:
  denied: {{ .Values.denied | join "\n" | quote }}
