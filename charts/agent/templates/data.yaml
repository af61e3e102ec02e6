{{- if not .Values.data.existingClaim }}
{{- /* Restricted Pod Security forbids hostPath and nfs in Pods, but not in PersistentVolumes. */ -}}
{{- $claim := include "agent.dataClaim" . }}
{{- $volume := printf "%s-%s" .Release.Namespace $claim }}
{{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim }}
{{- $volume = .spec.volumeName }}
{{- else }}
{{- /* A volume outlives its namespace, bound to a claim that is gone. Helm 4 may not unbind it, so take a free name. */}}
{{- range $number := untilStep 2 100 1 }}
{{- if not (lookup "v1" "PersistentVolume" "" $volume) }}{{ break }}{{ end }}
{{- $volume = printf "%s-%s-%d" $.Release.Namespace $claim $number }}
{{- end }}
{{- end }}
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $volume }}
  labels:
    {{- include "agent.labels" . | nindent 4 }}
spec:
  capacity: {storage: 1Gi}  # Kubernetes demands a size, and does not use it
  accessModes: [ReadOnlyMany]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: ""
  claimRef:
    apiVersion: v1
    kind: PersistentVolumeClaim
    namespace: {{ .Release.Namespace }}
    name: {{ $claim }}
  {{- if .Values.data.hostPath }}
  hostPath: {path: {{ .Values.data.hostPath | quote }}, type: Directory}
  {{- else }}
  nfs: {server: {{ .Values.data.nfs.server | quote }}, path: {{ .Values.data.nfs.path | quote }}, readOnly: true}
  {{- end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent.labels" . | nindent 4 }}
spec:
  accessModes: [ReadOnlyMany]
  storageClassName: ""
  volumeName: {{ $volume }}
  resources:
    requests: {storage: 1Gi}
{{- end }}
