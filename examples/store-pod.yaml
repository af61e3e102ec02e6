# Mounts a claim at /store for an hour, to restore a copy: see docs/backup-and-restore.md#manual-copies.
# Set the image and the claim's name. On OpenShift, leave out the three IDs 10001.
apiVersion: v1
kind: Pod
metadata: {name: store, namespace: datavector}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1  # sleep ignores SIGTERM as a container's first process
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  volumes: [{name: store, persistentVolumeClaim: {claimName: CLAIM}}]
  containers:
    - name: store
      image: IMAGE  # the aggregator's
      command: [sleep, "3600"]
      workingDir: /
      volumeMounts: [{name: store, mountPath: /store}]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
