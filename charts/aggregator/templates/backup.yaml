{{- $part := dict "root" . "part" "backup" }}
{{- if include "aggregator.backupPlace" . }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" $part | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 300
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 1
      activeDeadlineSeconds: {{ int .Values.backup.deadlineSeconds }}
      template:
        metadata:
          labels:
            {{- include "aggregator.selector" $part | nindent 12 }}
            app.kubernetes.io/part-of: datavector
            datavector.dev/store: "true"
        spec:
          restartPolicy: Never
          serviceAccountName: {{ .Release.Name }}-backup
          automountServiceAccountToken: false
          {{- /* If the Pod must run on the receiver's node, it uses the receiver's scheduling settings. */}}
          {{- $followsReceiver := and .Values.backup.existingClaim (include "aggregator.restores" .) (not (include "aggregator.besideStore" .)) }}
          {{- include "aggregator.placement" (dict "root" . "part" (empty $followsReceiver | ternary "operator" "receiver")) | nindent 10 }}
          {{- if include "aggregator.besideStore" . }}
          affinity:
            {{- include "aggregator.besideStore" . | nindent 12 }}
          {{- else if $followsReceiver }}
          affinity:  # the receiver's Pod also mounts the backup claim, which may be ReadWriteOnce
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      {{- include "aggregator.selector" (dict "root" . "part" "receiver") | nindent 22 }}
          {{- end }}
          containers:
            - name: backup
              args: [backup, --store=/store, {{ printf "--to=%s" (include "aggregator.backupPlace" .) | quote }}, --keep-days={{ .Values.backup.keepDays }}]
              {{- include "aggregator.backupContainer" . | nindent 14 }}
          volumes:
            - name: store
              persistentVolumeClaim: {claimName: {{ include "aggregator.storeClaim" . }}}
            - name: tmp
              emptyDir: {}
            {{- include "aggregator.backupVolumes" . | nindent 12 }}
{{- end }}
