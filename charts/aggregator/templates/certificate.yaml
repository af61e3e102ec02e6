{{- if .Values.tls.certManager.issuerRef.name }}
{{- with .Values.tls }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}-tls
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" $ "part" "receiver") | nindent 4 }}
spec:
  secretName: {{ include "aggregator.tlsSecret" $ }}
  issuerRef:
    {{- toYaml .certManager.issuerRef | nindent 4 }}
  commonName: aggregator
  uris: ["spiffe://{{ .trustDomain }}/aggregator"]
  dnsNames:
    {{- concat (include "aggregator.serviceNames" $ | fromJsonArray) .certManager.dnsNames | uniq | toYaml | nindent 4 }}
  usages: [digital signature, server auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  duration: {{ .certManager.duration }}
  renewBefore: {{ .certManager.renewBefore }}
{{- if not (or $.Values.signing.secret $.Values.signing.unsigned) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}-releases
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" $ "part" "operator") | nindent 4 }}
spec:
  secretName: {{ include "aggregator.signingSecret" $ }}
  issuerRef:
    {{- toYaml .certManager.issuerRef | nindent 4 }}
  commonName: releases
  uris: ["spiffe://{{ .trustDomain }}/releases"]
  usages: [digital signature, code signing]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  duration: {{ .certManager.duration }}
  renewBefore: {{ .certManager.renewBefore }}
{{- end }}
{{- $reader := include "aggregator.reader" $ }}
{{- if and $reader (not $.Values.serving.readerSecret) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $reader }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "aggregator.labels" (dict "root" $ "part" "serving") | nindent 4 }}
spec:
  secretName: {{ include "aggregator.readerSecret" $ }}
  issuerRef:
    {{- toYaml .certManager.issuerRef | nindent 4 }}
  commonName: {{ $reader }}
  uris: ["spiffe://{{ .trustDomain }}/reader/{{ $reader }}"]
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  duration: {{ .certManager.duration }}
  renewBefore: {{ .certManager.renewBefore }}
{{- end }}
{{- end }}
{{- end }}
