{{- if .Values.serving.enabled }}
{{- $part := dict "root" . "part" "serving" }}
{{- $signed := not .Values.signing.unsigned }}
{{- with .Values.serving }}
{{- $folders := ternary (list "releases" "overview" "seen") (list "releases" "overview") .web }}
{{- $scheme := empty .tls | ternary "HTTP" "HTTPS" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-serving
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "aggregator.labels" $part | nindent 4 }}
spec:
  {{- if not .autoscaling.enabled }}
  replicas: {{ .replicas }}
  {{- end }}
  {{- if include "aggregator.storeMoves" $ }}
  strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 100%}}  # an old Pod would tie all new ones to its node
  {{- else if .gpu.enabled }}
  strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}  # an additional Pod might wait for a GPU forever
  {{- else }}
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  {{- end }}
  selector:
    matchLabels:
      {{- include "aggregator.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "aggregator.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "aggregator.pod" $part | nindent 6 }}
      {{- if and .gpu.enabled .gpu.runtimeClassName }}
      runtimeClassName: {{ .gpu.runtimeClassName }}
      {{- end }}
      terminationGracePeriodSeconds: 85  # the preStop hook, and then up to 20 each for requests over HTTP and over gRPC
      {{- if not .policy }}
      # The kubelet creates an absent subPath as root. Where the volume ignores fsGroup, nothing could then write to it.
      initContainers:
        - name: wait-for-store
          image: {{ include "aggregator.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command:
            - sh
            - -c
            - |
              trap exit TERM
              echo "waiting for the receiver to create or restore the store"
              for path in .datavector-aggregator {{ join " " $folders }}; do
                until [ -e "/store/$path" ]; do sleep 1; done
              done
          resources:
            {{- include "aggregator.servingResources" (dict "resources" .resources "autoscaling" dict "gpu" dict) | nindent 12 }}
          securityContext:
            {{- include "aggregator.containerSecurity" $ | nindent 12 }}
          volumeMounts:
            - {name: store, mountPath: /store, readOnly: true}
      {{- end }}
      containers:
        - name: serving
          image: {{ include "aggregator.servingImage" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - serve
            {{- if .policy }}
            - /release
            - --config=/config/server.toml
            {{- else }}
            - /store
            {{- end }}
            - --listen=0.0.0.0:8000
            - --grpc=0.0.0.0:8001
            - --metrics-port=9090
            - --max-request-mib={{ .largest }}
            - --max-stale-days={{ .maxStaleDays }}
            - {{ $signed | ternary "--ca=/tls/ca.crt" "--unsigned" }}
            - {{ empty .token | ternary "--open" "--token=/token/token" }}
            {{- if .tls }}
            - --certificate=/https/tls.crt
            - --key=/https/tls.key
            {{- end }}
            {{- if .web }}
            - --web
            {{- end }}
          env:
            - {name: HOME, value: /tmp}
            {{- if .policy }}  {{- /* not in the ConfigMap, so that a change is rolled out */}}
            - {name: DATAVECTOR_AGENT_AGGREGATOR, value: "{{ include "aggregator.serviceName" $ }}:{{ $.Values.service.port }}"}
            - {name: DATAVECTOR_AGENT_POLICY, value: {{ quote .policy }}}
            {{- end }}
            {{- if .gpu.enabled }}
            - {name: DATAVECTOR_REQUIRE_GPU, value: "1"}
            {{- end }}
            {{- with .extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8000}
            - {name: grpc, containerPort: 8001}
            - {name: metrics, containerPort: 9090}
          startupProbe:  # the server responds once it has loaded the models
            httpGet: {path: /v2/health/live, port: http, scheme: {{ $scheme }}}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:  # also fails once the GPU has failed or a mounted folder is deleted, which a restart cures
            httpGet: {path: /v2/health/live, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 10
          readinessProbe:
            {{- if .web }}
            httpGet: {path: /v2/health/live, port: http, scheme: {{ $scheme }}}  # the web UI shows why there is no model
            {{- else }}
            exec:
              command:
                - python
                - -ISc
                - |
                  {{- $.Files.Get "files/serving_ready.py" | nindent 18 }}
                - {{ empty .policy | ternary "/store/releases" "/release/.datavector-watch" }}
                - {{ lower $scheme }}://127.0.0.1:8000
            {{- end }}
            periodSeconds: 5
            timeoutSeconds: 30  # a busy node slows all its servers at once, and must not take them out of the Service
          lifecycle:  # answer until the Service has dropped this Pod, and its connections have reached their maximum age
            preStop: {sleep: {seconds: 40}}
          resources:
            {{- include "aggregator.servingResources" . | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            {{- include "aggregator.containerSecurity" $ | nindent 12 }}
          volumeMounts:  # only the folders that serving needs, never the hospitals' vectors
            {{- if .policy }}
            - {name: release, mountPath: /release}
            - {name: config, mountPath: /config, readOnly: true}
            {{- else }}
            {{- range $folders }}
            - {name: store, mountPath: /store/{{ . }}, subPath: {{ . }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- if $signed }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- if .token }}
            - {name: token, mountPath: /token, readOnly: true}
            {{- end }}
            {{- if .tls }}
            - {name: https, mountPath: /https, readOnly: true}
            {{- end }}
            - {name: memory, mountPath: /tmp}
      volumes:
        {{- if .policy }}
        - name: release
          emptyDir: {}
        - name: config
          configMap: {name: {{ $.Release.Name }}-serving}
        - name: tls
          secret: {secretName: {{ include "aggregator.readerSecret" $ }}, defaultMode: 0440}
        {{- else }}
        - name: store
          persistentVolumeClaim: {claimName: {{ include "aggregator.storeClaim" $ }}}
        {{- if $signed }}
        - name: tls  # only the CA certificate
          secret:
            secretName: {{ include "aggregator.tlsSecret" $ }}
            items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
        {{- end }}
        {{- with .token }}
        - name: token
          secret: {secretName: {{ . }}, defaultMode: 0440, items: [{key: token, path: token}]}
        {{- end }}
        {{- with .tls }}
        - name: https
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        - name: memory  # uploaded images never touch a disk
          emptyDir: {medium: Memory}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-serving
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "aggregator.labels" $part | nindent 4 }}
  {{- with .service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .service.type }}
  selector:
    {{- include "aggregator.selector" $part | nindent 4 }}
  ports:
    - {name: http, port: 8000, targetPort: http}
    - {name: grpc, port: 8001, targetPort: grpc}
{{- end }}
{{- end }}
