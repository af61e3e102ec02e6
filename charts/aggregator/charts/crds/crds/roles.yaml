# Copied from charts/crds/templates/ by `make crds`. Do not edit.
# Who may view, edit or administer a namespace may do so with the objects of DataVector in it. An administrator has every
# right of the operator, and so may install charts/aggregator: nobody can give away a right that he lacks.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: datavector-view
  labels: {app.kubernetes.io/part-of: datavector, rbac.authorization.k8s.io/aggregate-to-view: "true"}
  annotations: {helm.sh/resource-policy: keep}
rules:
  - apiGroups: [datavector.dev]
    resources: [basemodels, datavectors, mergepolicies, modelversions]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: datavector-edit
  labels: {app.kubernetes.io/part-of: datavector, rbac.authorization.k8s.io/aggregate-to-edit: "true"}
  annotations: {helm.sh/resource-policy: keep}
rules:
  - apiGroups: [datavector.dev]
    resources: [basemodels, mergepolicies]
    verbs: [create, update, patch, delete, deletecollection]
  - apiGroups: [datavector.dev]
    resources: [modelversions]  # one that clients get comes back
    verbs: [delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: datavector-admin
  labels: {app.kubernetes.io/part-of: datavector, rbac.authorization.k8s.io/aggregate-to-admin: "true"}
  annotations: {helm.sh/resource-policy: keep}
rules:
  - apiGroups: [datavector.dev]
    resources: [datavectors, modelversions]
    verbs: [create, update, patch, delete, deletecollection]
  - apiGroups: [datavector.dev]
    resources: [basemodels/status, datavectors/status, mergepolicies/status, modelversions/status]
    verbs: [update, patch]
