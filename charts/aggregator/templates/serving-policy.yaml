{{- /* What the inference servers need besides serving.yaml if they follow the receiver. */ -}}
{{- if include "aggregator.reader" . }}
{{- $part := dict "root" . "part" "serving" }}
{{- $name := printf "%s-serving" .Release.Name }}
{{- $metadata := dict "name" $name "namespace" .Release.Namespace "labels" (include "aggregator.labels" $part | fromYaml) }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- toYaml $metadata | nindent 2 }}
data:
  server.toml: |
    tls = {certificate = "/tls/tls.crt", key = "/tls/tls.key", ca = "/tls/ca.crt"}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow  # a Pod that waits for the receiver must not block a drain
  selector:
    matchLabels:
      {{- include "aggregator.selector" $part | nindent 6 }}
{{- with .Values.serving }}
{{- if .autoscaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ .replicas }}
  maxReplicas: {{ .autoscaling.maxReplicas }}
  metrics:
    {{- toYaml .autoscaling.metrics | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
