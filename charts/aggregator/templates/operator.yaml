{{- $part := dict "root" . "part" "operator" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "aggregator.labels" $part | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}  # only one operator may be active
  selector:
    matchLabels:
      {{- include "aggregator.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "aggregator.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "aggregator.pod" $part | nindent 6 }}
      hostname: operator
      containers:
        - name: operator
          image: {{ include "aggregator.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [kopf]
          args:
            - run
            - --module=aggregator.cluster.operator
            - --standalone
            - --namespace=$(NAMESPACE)
            - --liveness=http://operator:8080/healthz  # the hostname resolves to the Pod's IPv4 and IPv6 addresses
            - --log-format={{ eq .Values.logFormat "json" | ternary "json" "full" }}
          env:
            - {name: HOME, value: /tmp}
            - name: HOSTNAME  # with POD_UID, the holder identity in the Lease
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_UID
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DATAVECTOR_OPERATOR_STORE, value: /store}
            - {name: DATAVECTOR_OPERATOR_STORE_CLAIM, value: {{ include "aggregator.storeClaim" . }}}
            - {name: DATAVECTOR_OPERATOR_JOB_IMAGE, value: {{ include "aggregator.image" . | quote }}}
            - {name: DATAVECTOR_OPERATOR_JOB_SERVICE_ACCOUNT, value: {{ .Release.Name }}-job}
            - {name: DATAVECTOR_OPERATOR_JOB_POD, value: {{ include "aggregator.jobPod" . | quote }}}
            - {name: DATAVECTOR_OPERATOR_NAMESPACE, value: $(NAMESPACE)}
            - {name: DATAVECTOR_OPERATOR_DENY_LIST_CONFIG_MAP, value: {{ .Release.Name }}-denied}
            - {name: DATAVECTOR_OPERATOR_METRICS_PORT, value: "9090"}
            - {name: DATAVECTOR_OPERATOR_LOG_LEVEL, value: {{ .Values.logLevel }}}
            {{- if include "aggregator.backupPlace" . }}
            - {name: DATAVECTOR_OPERATOR_BACKED_UP, value: "true"}
            {{- end }}
            {{- if .Values.signing.unsigned }}
            - {name: DATAVECTOR_OPERATOR_UNSIGNED, value: "true"}
            {{- else }}
            - {name: DATAVECTOR_OPERATOR_SIGNING__CERTIFICATE, value: /signing/tls.crt}
            - {name: DATAVECTOR_OPERATOR_SIGNING__KEY, value: /signing/tls.key}
            {{- end }}
            {{- range $key, $value := .Values.operator }}
            {{- if not (hasKey $.Values.receiver $key) }}  {{- /* keys shared with the receiver configure the Pod; the rest are settings */}}
            - {name: DATAVECTOR_OPERATOR_{{ $key | snakecase | upper }}, value: {{ include "aggregator.setting" $value | quote }}}
            {{- end }}
            {{- end }}
            {{- with .Values.operator.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: metrics, containerPort: 9090}
            - {name: health, containerPort: 8080}
          startupProbe:  # the operator may wait for the API server, for up to 12 hours
            httpGet: {path: /healthz, port: health}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 8640
          livenessProbe:
            httpGet: {path: /healthz, port: health}
            periodSeconds: 30
            timeoutSeconds: 10
          resources:
            {{- toYaml .Values.operator.resources | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            {{- include "aggregator.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: store, mountPath: /store}
            {{- if not .Values.signing.unsigned }}
            - {name: signing, mountPath: /signing, readOnly: true}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: store
          persistentVolumeClaim: {claimName: {{ include "aggregator.storeClaim" . }}}
        {{- if not .Values.signing.unsigned }}
        - name: signing
          secret: {secretName: {{ include "aggregator.signingSecret" . }}, defaultMode: 0440}
        {{- end }}
        - name: tmp
          emptyDir: {}
