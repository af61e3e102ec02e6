# A consortium of four known hospitals. Use it with `kubectl apply -f`, or as the standalone aggregator's `policy`.
apiVersion: datavector.dev/v1alpha1
kind: MergePolicy
metadata:
  name: lesions
spec:
  baseModelRef: dinov2-small
  # Waiting a week for all of them lets each train only twice.
  expectedMembers: [north, east, south, west]
  generations: {waitSeconds: 604800}
  about:
    purpose: Research on the triage of dermoscopic images.
    critical: melanoma
