{{- if .Values.networkPolicy.enabled }}
{{- $ports := list (.Values.aggregator | splitList ":" | last) }}
{{- with .Values.proxy.https }}
{{- $ports = append $ports (regexFind ":[0-9]+/?$" . | trimAll ":/" | default "80") }}
{{- end }}
{{- range .Values.networkPolicy.extraPorts }}
{{- $ports = append $ports (toString .) }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent.labels" . | nindent 4 }}
spec:
  podSelector:  # the test's Pod too: it connects like the agent
    matchLabels:
      {{- include "agent.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    {{- with .Values.networkPolicy.metricsNamespaces }}
    - ports: [{port: 9090}]
      from:
        - namespaceSelector:
            matchExpressions: [{key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}]
    {{- end }}
  egress:
    - ports:  # 5353: where OpenShift's DNS Pods listen
        [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}, {port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}]
    - ports:
        {{- range uniq $ports }}
        - {port: {{ . }}}
        {{- end }}
      {{- with .Values.networkPolicy.to }}
      to:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
