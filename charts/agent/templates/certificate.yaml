{{- if .Values.tls.certManager.issuerRef.name }}
{{- with .Values.tls }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}-tls
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "agent.labels" $ | nindent 4 }}
spec:
  secretName: {{ include "agent.tlsSecret" $ }}
  issuerRef:
    {{- toYaml .certManager.issuerRef | nindent 4 }}
  commonName: {{ $.Values.hospital }}
  uris: ["spiffe://{{ .trustDomain }}/hospital/{{ $.Values.hospital }}"]
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  duration: {{ .certManager.duration }}
  renewBefore: {{ .certManager.renewBefore }}
{{- end }}
{{- end }}
