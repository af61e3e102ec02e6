# Mounts the hospital server's volume and a new one, for an hour, to move its files to the agent's node.
# Set IMAGE, NODE, and the new claim's size and class. On OpenShift, leave out the IDs 10001. Then run:
#
#   kubectl -n north scale deployment/north-serving --replicas=0
#   kubectl -n north apply -f examples/move-serving-volume.yaml
#   kubectl -n north wait pod/old pod/new --for=condition=Ready --timeout=10m
#   kubectl -n north exec old -- sh -c 'cd /serving && ls -A -I lost+found | tar -cf - -T -' |
#     kubectl -n north exec -i new -- tar -xf - -C /serving
#   kubectl -n north delete pod old new
#
# Upgrade the chart with serving.volume.existingClaim=north-serving-2. Once the server answers, delete the old claim.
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
