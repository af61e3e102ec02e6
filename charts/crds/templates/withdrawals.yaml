# A vector that was taken back by kubectl can be deleted once the operator has written the withdrawal to the volume.
# Otherwise a deletion that comes first would leave the models that contain the vector in service.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: withdrawals.datavector.dev
  labels: {app.kubernetes.io/part-of: datavector}
  annotations: {helm.sh/resource-policy: keep}
spec:
  failurePolicy: Fail
  matchConstraints:  # with its defaults, or a server-side apply, as by Helm 4, conflicts with an identical policy
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
    resourceRules:
      - apiGroups: [datavector.dev]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: [datavectors]
        scope: "*"
  matchConditions:
    - name: not-with-its-namespace
      expression: >-
        !request.userInfo.username.startsWith('system:serviceaccount:kube-system:') &&
        request.userInfo.username != 'system:kube-controller-manager'
  validations:
    - expression: oldObject.spec.consent != 'Withdrawn' || has(oldObject.status) && has(oldObject.status.withdrawnAt)
      message: >-
        the operator has not recorded this withdrawal yet, and has not revoked the models that contain the vector; try
        again when status.withdrawnAt is set
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: withdrawals.datavector.dev
  labels: {app.kubernetes.io/part-of: datavector}
  annotations: {helm.sh/resource-policy: keep}
spec:
  policyName: withdrawals.datavector.dev
  validationActions: [Deny]
