# Permissions of the operator's service account, limited to its namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: datavector-operator
rules:
  - apiGroups: [datavector.dev]
    resources: [basemodels, datavectors, mergepolicies, modelversions]
    verbs: [get, list, watch]
  - apiGroups: [datavector.dev]
    resources: [datavectors, modelversions]
    verbs: [create, delete]
  - apiGroups: [datavector.dev]
    resources: [mergepolicies]  # to recreate them from the store if the cluster loses its objects
    verbs: [create]
  - apiGroups: [datavector.dev]
    resources: [datavectors, basemodels/status, datavectors/status, mergepolicies/status, modelversions/status]
    verbs: [patch]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [get, list, watch, create, delete]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [datavector-operator]  # leader election
    verbs: [get, patch]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [datavector-denied]  # the deny list; the chart substitutes <release>-denied
    verbs: [get, list, watch]
