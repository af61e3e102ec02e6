# `helm test`: the agent's preflight, one line for each check. It works beside a running agent, on the agent's node if
# possible, which a ReadWriteOnce volume needs. It asks for no GPU: the agent may have the only one.
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-preflight
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  {{- include "agent.pod" . | nindent 2 }}
  affinity:
    podAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels:
                {{- include "agent.selector" . | nindent 16 }}
              matchExpressions:  # the Pods that may have the state volume
                - key: app.kubernetes.io/component
                  operator: In
                  values: [agent, serving]
  containers:
    {{- include "agent.container" (dict "root" . "name" "preflight" "args" (list "agent" "--preflight") "device" "cpu") | nindent 4 }}
