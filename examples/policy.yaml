# A consortium of four known hospitals. Use it with `kubectl apply -f`, or as the standalone aggregator's `policy`.
apiVersion: datavector.dev/v1alpha1
kind: MergePolicy
metadata:
  name: lesions
spec:
  baseModelRef: dinov2-small
  # Waiting 8 days for all of them lets each train only twice.
  expectedMembers: [north, east, south, west]
  generations: {waitSeconds: 691200}
  # New images give at most one update in 30 days.
  trigger: {minIntervalSeconds: 2592000}
  about:
    purpose: Research on the triage of dermoscopic images.
    critical: melanoma
