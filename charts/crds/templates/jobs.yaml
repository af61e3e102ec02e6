# An operator may create only merge Jobs. So a stolen token of its service account makes no Pod that reads Secrets, has a
# token, or leaves its container. The account has the label below, and names the volume of its Jobs in an annotation.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: jobs.datavector.dev
  labels: {app.kubernetes.io/part-of: datavector}
  annotations: {helm.sh/resource-policy: keep}
spec:
  failurePolicy: Fail
  paramKind: {apiVersion: v1, kind: ServiceAccount}
  matchConstraints:  # with its defaults, or a server-side apply, as by Helm 4, conflicts with an identical policy
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
    resourceRules:
      - apiGroups: [batch]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [jobs]
        scope: "*"
  matchConditions:
    - name: by-a-service-account-of-the-namespace
      expression: request.userInfo.username.startsWith('system:serviceaccount:' + request.namespace + ':')
  variables:
    - name: other  # the Job is somebody else's
      expression: "!request.userInfo.username.endsWith(':' + params.metadata.name)"
    - name: labels
      expression: object.spec.template.?metadata.?labels.orValue({})
    - name: pod
      expression: object.spec.template.spec
    - name: containers
      expression: variables.pod.containers + variables.pod.?initContainers.orValue([])
    - name: domains  # of SELinux, for containers
      expression: "['', 'container_t', 'container_init_t', 'container_kvm_t', 'container_engine_t']"
  validations:
    - expression: >-
        variables.other || variables.labels[?'app.kubernetes.io/name'].orValue('') == 'datavector-job' &&
        variables.labels[?'app.kubernetes.io/managed-by'].orValue('') == 'datavector'
      message: an operator of DataVector may create only Jobs whose Pods have the labels of merge Jobs
    - expression: variables.other || !variables.pod.?automountServiceAccountToken.orValue(true)
      message: a merge Job gets no token of a service account
    - expression: >-
        variables.other || !variables.pod.?hostNetwork.orValue(false) && !variables.pod.?hostPID.orValue(false) &&
        !variables.pod.?hostIPC.orValue(false) &&
        variables.containers.all(each, !each.?securityContext.?privileged.orValue(false))
      message: a merge Job has no privileges, and nothing of its node's network or processes
    # The rest of what Pod Security's level "baseline" forbids, also where a namespace has no such label.
    - expression: >-
        variables.other || variables.containers.all(each,
        each.?securityContext.?capabilities.?add.orValue([]).size() == 0 &&
        each.?securityContext.?procMount.orValue('Default') == 'Default' &&
        each.?ports.orValue([]).all(port, port.?hostPort.orValue(0) == 0)) &&
        variables.pod.?securityContext.?sysctls.orValue([]).size() == 0
      message: a merge Job adds no capabilities, and changes nothing of /proc, the node's ports or its kernel
    - expression: >-
        variables.other || variables.pod.?securityContext.?seccompProfile.?type.orValue('') != 'Unconfined' &&
        variables.pod.?securityContext.?appArmorProfile.?type.orValue('') != 'Unconfined' &&
        !variables.pod.?securityContext.?windowsOptions.?hostProcess.orValue(false) &&
        variables.pod.?securityContext.?seLinuxOptions.?type.orValue('') in variables.domains &&
        variables.pod.?securityContext.?seLinuxOptions.?user.orValue('') == '' &&
        variables.pod.?securityContext.?seLinuxOptions.?role.orValue('') == '' &&
        object.spec.template.?metadata.?annotations.orValue({}).all(name,
        !name.startsWith('container.apparmor.security.beta.kubernetes.io/')) &&
        variables.containers.all(each, each.?securityContext.?seccompProfile.?type.orValue('') != 'Unconfined' &&
        each.?securityContext.?appArmorProfile.?type.orValue('') != 'Unconfined' &&
        !each.?securityContext.?windowsOptions.?hostProcess.orValue(false) &&
        each.?securityContext.?seLinuxOptions.?type.orValue('') in variables.domains &&
        each.?securityContext.?seLinuxOptions.?user.orValue('') == '' &&
        each.?securityContext.?seLinuxOptions.?role.orValue('') == '')
      message: a merge Job stays confined by seccomp, AppArmor and SELinux
    - expression: >-
        variables.other || variables.containers.all(each, !has(each.livenessProbe) && !has(each.readinessProbe) &&
        !has(each.startupProbe) && !has(each.lifecycle))
      message: a merge Job has no probes and hooks, which its node would send to any host
    - expression: >-
        variables.other || variables.containers.all(each,
        !has(each.envFrom) && each.?env.orValue([]).all(variable, !has(variable.valueFrom)))
      message: a merge Job reads no Secret
    - expression: >-
        variables.other || variables.pod.?volumes.orValue([]).all(volume, has(volume.emptyDir) ||
        has(volume.persistentVolumeClaim) && volume.persistentVolumeClaim.claimName ==
        params.metadata.?annotations[?'datavector.dev/store'].orValue(''))
      message: >-
        a merge Job mounts only the store: the PersistentVolumeClaim that the annotation datavector.dev/store of the
        operator's service account names
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: jobs.datavector.dev
  labels: {app.kubernetes.io/part-of: datavector}
  annotations: {helm.sh/resource-policy: keep}
spec:
  policyName: jobs.datavector.dev
  paramRef:  # the operators of the Job's namespace
    selector:
      matchLabels: {app.kubernetes.io/name: datavector-operator}
    parameterNotFoundAction: Allow
  validationActions: [Deny]
