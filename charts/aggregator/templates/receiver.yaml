{{- $part := dict "root" . "part" "receiver" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-receiver
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" $part | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}  # one receiver owns the uploads
  selector:
    matchLabels:
      {{- include "aggregator.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "aggregator.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "aggregator.pod" $part | nindent 6 }}
      {{- if include "aggregator.restores" . }}
      initContainers:  # the restore must run first: the receiver would create a new store on an empty volume
        - name: restore
          args:
            - restore
            - --store=/store
            - {{ printf "--from=%s" (include "aggregator.backupPlace" $) | quote }}
            - --if-empty
            {{- if not (has .Values.backup.restore (list "" "newest")) }}
            - --at={{ .Values.backup.restore }}
            {{- end }}
          {{- include "aggregator.backupContainer" $ | nindent 10 }}
      {{- end }}
      containers:
        - name: receiver
          image: {{ include "aggregator.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [receiver]
          env:
            - {name: HOME, value: /tmp}
            - {name: DATAVECTOR_RECEIVER_STORE, value: /store}
            - {name: DATAVECTOR_RECEIVER_LISTEN, value: "0.0.0.0:8443"}
            - {name: DATAVECTOR_RECEIVER_METRICS_PORT, value: "9090"}
            - {name: DATAVECTOR_RECEIVER_LOG_FORMAT, value: {{ .Values.logFormat }}}
            - {name: DATAVECTOR_RECEIVER_LOG_LEVEL, value: {{ .Values.logLevel }}}
            - {name: DATAVECTOR_RECEIVER_TLS__CERTIFICATE, value: /tls/tls.crt}
            - {name: DATAVECTOR_RECEIVER_TLS__KEY, value: /tls/tls.key}
            - {name: DATAVECTOR_RECEIVER_TLS__CA, value: /tls/ca.crt}
            - {name: DATAVECTOR_RECEIVER_TLS__TRUST_DOMAIN, value: {{ .Values.tls.trustDomain | quote }}}
            - {name: DATAVECTOR_RECEIVER_TLS__DENY_LIST, value: /store/denied}
            {{- with include "aggregator.reader" . }}
            - {name: DATAVECTOR_RECEIVER_SERVING_READER, value: {{ . }}}
            {{- end }}
            {{- range $key, $value := .Values.limits }}
            - {name: DATAVECTOR_RECEIVER_LIMITS__{{ $key | snakecase | upper }}, value: {{ include "aggregator.setting" $value | quote }}}
            {{- end }}
            {{- with .Values.receiver.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: exchange, containerPort: 8443}
            - {name: metrics, containerPort: 9090}
          readinessProbe:  # the port opens once the operator has written view.json; a restart would not help
            tcpSocket: {port: exchange}
            periodSeconds: 5
          resources:
            {{- toYaml .Values.receiver.resources | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            {{- include "aggregator.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: store, mountPath: /store}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: store
          persistentVolumeClaim: {claimName: {{ include "aggregator.storeClaim" . }}}
        - name: tmp
          emptyDir: {}
        {{- if include "aggregator.restores" . }}
        {{- include "aggregator.backupVolumes" . | nindent 8 }}
        {{- end }}
        - name: tls
          secret: {secretName: {{ include "aggregator.tlsSecret" . }}, defaultMode: 0440}
