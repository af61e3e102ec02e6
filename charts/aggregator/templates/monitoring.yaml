{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" . "part" "metrics") | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "aggregator.selector" (dict "root" . "part" "metrics") | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:  # one Service covers all components; the alerts distinguish them by job
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_name]
          targetLabel: job
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" . "part" "metrics") | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $rules := .Files.Get "rules.yaml" }}
  {{- with .Values.prometheusRule }}
  {{- $rules = replace "> 30 * 86400" (printf "> %v * 86400" .hospitalAwayDays) $rules }}
  {{- $rules = replace "> 2 * 3600" (printf "> %v * 3600" .backupHours) $rules }}
  {{- with .docsUrl }}
  {{- $rules = replace "runbook: docs/" (printf "runbook_url: %s/" (trimSuffix "/" .)) $rules }}
  {{- end }}
  {{- end }}
  {{- with .Values.serving.policy }}  {{- /* the servers load no other policy's model */}}
  {{- $rules = replace `policy=~".+"` (printf "policy=%q" .) $rules }}
  {{- end }}
  {{- /* Add the namespace to every selector with braces, so that these thresholds do not apply to another aggregator. */}}
  {{- regexReplaceAll `(\w)\{` $rules (printf `${1}{namespace="%s",` .Release.Namespace) | nindent 2 }}
{{- end }}
