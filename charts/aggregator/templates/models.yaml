{{- range $kind, $objects := dict "BaseModel" .Values.baseModels "MergePolicy" .Values.policies }}
{{- range $name, $spec := deepCopy ($objects | default dict) }}
{{- /* A CRD cannot accept `cpu: 0.5`, so quantities become strings. */}}
{{- range $quantities := dig "job" "resources" dict $spec }}
{{- range $resource, $quantity := $quantities }}
{{- $_ := set $quantities $resource (include "aggregator.setting" $quantity) }}
{{- end }}
{{- end }}
---
apiVersion: datavector.dev/v1alpha1
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    app.kubernetes.io/instance: {{ $.Release.Name }}
    app.kubernetes.io/managed-by: {{ $.Release.Service }}
spec:
  {{- toYaml $spec | nindent 2 }}
{{- end }}
{{- end }}
