{{- $part := dict "root" . "part" "test" }}
{{- $hooks := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
{{- $names := include "aggregator.serviceNames" . | fromJsonArray }}
{{- with .Values.tls.serverName }}
{{- $names = list . }}
{{- end }}
{{- $host := printf "%s-receiver" .Release.Name }}
{{- $exchange := dict "host" $host "port" .Values.service.port "names" $names "authority" "/tls/ca.crt" }}
{{- $metrics := dict "name" (printf "%s-metrics" .Release.Name) "port" 9090 }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" $part | nindent 4 }}
data:
  check.py: |
    {{- .Files.Get "files/check.py" | nindent 4 }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" $part | nindent 4 }}
  annotations:
    {{- toYaml $hooks | nindent 4 }}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "aggregator.placement" (dict "root" . "part" "receiver") | nindent 2 }}
  containers:
    - name: test
      image: {{ include "aggregator.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [python, /check/check.py]
      env:
        - {name: HOME, value: /tmp}
        - name: CHECK
          value: {{ dict "exchange" $exchange "metrics" $metrics | toJson | quote }}
      resources:
        {{- toYaml .Values.test.resources | nindent 8 }}
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        {{- include "aggregator.containerSecurity" . | nindent 8 }}
      volumeMounts:
        - {name: check, mountPath: /check, readOnly: true}
        - {name: tls, mountPath: /tls, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - name: check
      configMap: {name: {{ .Release.Name }}-test}
    - name: tls  # only the CA certificate
      secret:
        secretName: {{ include "aggregator.tlsSecret" . }}
        items: [{key: ca.crt, path: ca.crt}]
    - name: tmp
      emptyDir: {}
