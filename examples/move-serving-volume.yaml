# Mounts the hospital server's volume and a new one, for an hour: see docs/personalised-model.md#moving-the-servers-volume.
# Set IMAGE, NODE, and the new claim's size and class. On OpenShift, leave out the IDs 10001.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: north-serving-2}
    spec:
      accessModes: [ReadWriteOnce]
      storageClassName: CLASS  # that of north-state; its disk must be encrypted
      resources: {requests: {storage: 10Gi}}
  - apiVersion: v1
    kind: Pod
    metadata: {name: old}
    spec:
      volumes: [{name: serving, persistentVolumeClaim: {claimName: north-serving}}]
      restartPolicy: Never
      tolerations: &tolerations [{operator: Exists, effect: NoSchedule}]  # GPU nodes are often tainted
      securityContext: &user
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers: &containers
        - name: files
          image: IMAGE  # the agent's
          command: [sleep, "3600"]
          workingDir: /
          volumeMounts: [{name: serving, mountPath: /serving}]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
  - apiVersion: v1
    kind: Pod
    metadata: {name: new}
    spec:
      nodeSelector: {kubernetes.io/hostname: NODE}  # the agent's
      volumes: [{name: serving, persistentVolumeClaim: {claimName: north-serving-2}}]
      restartPolicy: Never
      tolerations: *tolerations
      securityContext: *user
      containers: *containers
