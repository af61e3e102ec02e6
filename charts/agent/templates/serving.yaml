{{- if .Values.serving.enabled }}
{{- $name := printf "%s-serving" .Release.Name }}
{{- $settings := include "agent.servingSettings" . }}
{{- with .Values.serving }}
{{- $scheme := empty .tls | ternary "HTTP" "HTTPS" }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "agent.servingMetadata" $ | nindent 2 }}
data:
  {{- $settings | nindent 2 }}
{{- if not .volume.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "agent.servingMetadata" $ | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep  # it holds waiting studies, and the list of results that a revocation must mark
spec:
  accessModes: [ReadWriteOnce]
  {{- with .volume.storageClassName | default $.Values.state.storageClassName }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests: {storage: {{ .volume.size }}}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "agent.servingMetadata" $ | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}  # one server works in a spool folder
  selector:
    matchLabels:
      {{- include "agent.servingSelector" $ | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "agent.servingSelector" $ | nindent 8 }}
        app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
        {{- with merge (include "agent.placementLabel" $ | fromYaml) $.Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        {{- merge (dict "checksum/settings" (sha256sum $settings) "kubectl.kubernetes.io/default-container" "serving") $.Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "agent.podWithoutVolumes" $ | nindent 6 }}
      {{- if and .gpu.enabled $.Values.gpu.runtimeClassName }}
      runtimeClassName: {{ $.Values.gpu.runtimeClassName }}
      {{- end }}
      {{- /* An agent that always runs chooses the node, as it may need a GPU. */}}
      {{- $neighbours := eq $.Values.mode "deployment" | ternary (list "agent") (list "agent" "serving") }}
      {{- include "agent.affinity" (dict "root" $ "neighbours" $neighbours) | nindent 6 }}
      # The kubelet creates an absent subPath as root. Where the volume ignores fsGroup, as NFS does, the agent could not
      # write to it. So create the folder first, and replace an empty one that the kubelet has already created.
      initContainers:
        - name: create-folder
          image: {{ include "agent.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command:
            - sh
            - -c
            - test -w /state/personalised || rmdir /state/personalised 2>/dev/null; mkdir -p -m 0700 /state/personalised
          env:
            - {name: NVIDIA_VISIBLE_DEVICES, value: void}
          resources:
            {{- toYaml .resources | nindent 12 }}
          {{- include "agent.containerDefaults" $ | nindent 10 }}
          volumeMounts:
            - {name: state, mountPath: /state}
      containers:
        - name: serving
          image: {{ include "agent.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - serve
            - {{ $.Values.personalisedModel | ternary "/state/personalised" "/serving/release" }}
            - --config=/config/server.toml
            - --listen=0.0.0.0:8000
            - --grpc=0.0.0.0:8001
            - --metrics-port=9090
            - --max-request-mib={{ .maxRequestMib }}
            - --max-stale-days={{ .maxStaleDays }}
            - --log-format={{ $.Values.logFormat }}
            - --log-level={{ $.Values.logLevel }}
            - {{ empty .token | ternary "--open" "--token=/token/token" }}
            {{- if .tls }}
            - --certificate=/https/tls.crt
            - --key=/https/tls.key
            {{- end }}
            {{- if .pacs.enabled }}
            - --pacs=/config/pacs.toml
            {{- end }}
          env:
            - {name: HOME, value: /tmp}
            {{- if .gpu.enabled }}
            - {name: DATAVECTOR_REQUIRE_GPU, value: "1"}
            {{- else }}
            - {name: NVIDIA_VISIBLE_DEVICES, value: void}  # the GPU is the agent's
            {{- end }}
            {{- include "agent.proxySettings" $ | nindent 12 }}
            {{- with .extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8000}
            - {name: grpc, containerPort: 8001}
            - {name: metrics, containerPort: 9090}
            {{- if .pacs.enabled }}
            - {name: dicom, containerPort: 11112}
            {{- end }}
          # The Pod is ready without a model too: it then tells clients why, and keeps the studies of the PACS.
          startupProbe:
            httpGet: {path: /v2/health/live, port: http, scheme: {{ $scheme }}}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:  # also fails once the GPU has failed or the mounted folder is deleted, which a restart cures
            httpGet: {path: /v2/health/live, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 10
          resources:
            {{- $gpu := .gpu.enabled | ternary (dict "limits" (dict $.Values.gpu.resource 1)) dict }}
            {{- merge $gpu (deepCopy .resources) | toYaml | nindent 12 }}
          {{- include "agent.containerDefaults" $ | nindent 10 }}
          volumeMounts:
            # The agent's rejections of versions, and its personalised models, which the server deletes once they are revoked.
            - {name: state, mountPath: /state/personalised, subPath: personalised}
            - {name: serving, mountPath: /serving}
            - {name: config, mountPath: /config, readOnly: true}
            {{- range $volume, $_ := include "agent.servingSecrets" $ | fromYaml }}
            - {name: {{ $volume }}, mountPath: /{{ $volume }}, readOnly: true}
            {{- end }}
            - {name: memory, mountPath: /tmp}
      volumes:
        - name: state
          persistentVolumeClaim: {claimName: {{ include "agent.stateClaim" $ }}}
        - name: serving
          persistentVolumeClaim: {claimName: {{ .volume.existingClaim | default $name }}}
        - name: config
          configMap: {name: {{ $name }}}
        {{- range $volume, $secret := include "agent.servingSecrets" $ | fromYaml }}
        - name: {{ $volume }}
          secret: {secretName: {{ $secret | quote }}, defaultMode: 0440}
        {{- end }}
        - name: memory  # images of HTTP requests never touch a disk
          emptyDir: {medium: Memory}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "agent.servingMetadata" $ | nindent 2 }}
  {{- with .service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .service.type }}
  {{- if ne .service.type "ClusterIP" }}
  externalTrafficPolicy: Local  # the network policy and the DICOM listener check the sender's address
  {{- end }}
  selector:
    {{- include "agent.servingSelector" $ | nindent 4 }}
  ports:
    - {name: http, port: 8000, targetPort: http}
    - {name: grpc, port: 8001, targetPort: grpc}
    {{- if .pacs.enabled }}
    - {name: dicom, port: 11112, targetPort: dicom}
    {{- end }}
{{- if $.Values.networkPolicy.enabled }}
---
# In addition to the release's policy, which admits metrics, and allows DNS and the aggregator.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "agent.servingMetadata" $ | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "agent.servingSelector" $ | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    {{- with .from }}
    - ports: [{port: 8000}, {port: 8001}]
      from: {{ toJson . }}
    {{- end }}
  {{- if .pacs.enabled }}
    - ports: [{port: 11112}]
      from: {{ include "agent.pacsPeers" (dict "peers" .pacs.peers "hosts" (values .pacs.senders)) }}
  egress:
    - ports: [{port: {{ .pacs.results.address | splitList ":" | last }}}]
      to: {{ include "agent.pacsPeers" (dict "peers" .pacs.peers "hosts" (list (regexReplaceAll ":[0-9]+$" .pacs.results.address ""))) }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
