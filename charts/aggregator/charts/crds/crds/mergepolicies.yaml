# Copied from charts/crds/templates/ by `make crds`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: mergepolicies.datavector.dev
  labels:
    app.kubernetes.io/part-of: datavector
  annotations:
    helm.sh/resource-policy: keep
spec:
  group: datavector.dev
  names:
    kind: MergePolicy
    listKind: MergePolicyList
    plural: mergepolicies
    singular: mergepolicy
    shortNames:
    - dvpolicy
    categories:
    - dvall
  scope: Namespaced
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Base
      type: string
      jsonPath: .spec.baseModelRef
    - name: Method
      type: string
      jsonPath: .spec.method.name
    - name: Min-Hospitals
      type: integer
      jsonPath: .spec.trigger.minHospitals
      description: Minimum number of hospitals.
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Latest
      type: string
      jsonPath: .status.latestVersion
    - name: Served
      type: string
      jsonPath: .status.servedVersion
      description: The version that clients get.
      priority: 1
    - name: Suspended
      type: boolean
      jsonPath: .spec.suspend
      priority: 1
    - name: Update
      type: string
      jsonPath: .status.update.step
      description: The step of the running or last update.
    - name: Waiting-For
      type: string
      jsonPath: .status.waitingFor
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    schema:
      openAPIV3Schema:
        description: When and how the data vectors of a base model are merged.
        type: object
        required:
        - spec
        properties:
          metadata:
            type: object
          spec:
            description: Desired state.
            type: object
            required:
            - baseModelRef
            properties:
              baseModelRef:
                description: 'Name or sha256: digest of a base model in the store.'
                type: string
                minLength: 1
              method:
                description: How the vectors are merged.
                type: object
                default:
                  name: auto
                  parameters: {}
                properties:
                  name:
                    description: Merge method; `datavector merge --methods` lists them. auto selects the base model's
                      default.
                    type: string
                    default: auto
                    enum:
                    - dare
                    - geometric-median
                    - iso-c
                    - krum
                    - mean
                    - median
                    - model-stock
                    - rescaled-mean
                    - scaled-sum
                    - sum
                    - ties
                    - trimmed-mean
                    - weighted-mean
                    - auto
                  parameters:
                    description: Numeric parameters of the method, such as scale.
                    type: object
                    default: {}
                    additionalProperties:
                      type: number
              trigger:
                description: When uploads are merged into a new version.
                type: object
                default:
                  minHospitals: 2
                  quietPeriodSeconds: 60
                  maxWaitSeconds: 3600
                properties:
                  minHospitals:
                    description: Minimum number of hospitals whose vectors a merge adds.
                    type: integer
                    minimum: 1
                    default: 2
                  together:
                    description: Minimum cohort size, at most minHospitals. Defaults to 2, or to 1 if minHospitals
                      is 1. With 1, anyone who gets the models can compute a hospital's vector. See docs/architecture.md#cohorts.
                    type: integer
                    minimum: 1
                  quietPeriodSeconds:
                    description: Without expectedMembers, the first merge begins once no upload has arrived for
                      this long.
                    type: number
                    minimum: 0
                    maximum: 315360000
                    default: 60
                  maxWaitSeconds:
                    description: Maximum delay of that merge after enough hospitals have uploaded. At least quietPeriodSeconds.
                    type: number
                    minimum: 0
                    maximum: 315360000
                    default: 3600
                  minIntervalSeconds:
                    description: Minimum time from the start of an update until new data begin the next. If it is
                      set, running agents look for new images by themselves. See docs/coordinate-hospitals.md#new-images.
                    type: number
                    minimum: 0
                    maximum: 315360000
                x-kubernetes-validations:
                - rule: self.maxWaitSeconds >= self.quietPeriodSeconds
                  message: maxWaitSeconds is shorter than quietPeriodSeconds
                  fieldPath: .maxWaitSeconds
                - rule: self.?together.orValue(1) <= self.minHospitals
                  message: together is more than minHospitals
                  fieldPath: .together
              generations:
                description: Whether and when hospitals retrain from a merged model.
                type: object
                default:
                  most: 1
                properties:
                  most:
                    description: Maximum number of retrainings in an update. With 0, hospitals train only from the
                      base model.
                    type: integer
                    minimum: 0
                    maximum: 100
                    default: 1
                  minHospitals:
                    description: Minimum number of hospitals in a merged model's latest generation before hospitals
                      retrain from it. Defaults to trigger.minHospitals.
                    type: integer
                    minimum: 1
                  waitSeconds:
                    description: How long a step of an update waits for members. Defaults to one day. See docs/architecture.md#when-a-merge-happens.
                    type: number
                    minimum: 0
                    maximum: 315360000
              gate:
                description: Release gate that a Ready version must pass before it is served. Some checks apply
                  even without a gate. See docs/coordinate-hospitals.md#release-gate.
                type: object
                properties:
                  demands:
                    description: Criteria that a version must meet. If empty, every version needs manual approval.
                    type: array
                    maxItems: 32
                    default: []
                    items:
                      type: object
                      required:
                      - label
                      - measure
                      properties:
                        label:
                          description: Class of the base model, such as melanoma.
                          type: string
                          minLength: 1
                        measure:
                          description: The metric to check. See docs/coordinate-hospitals.md#release-gate.
                          type: string
                          enum:
                          - sensitivity
                          - specificity
                          - auroc
                        least:
                          description: Minimum value of the metric.
                          type: number
                          minimum: 0
                          maximum: 1
                        mostBelow:
                          description: Maximum drop of the metric below the served version's, at the hospitals that
                            evaluated both.
                          type: number
                          minimum: 0
                          maximum: 1
                  minHospitals:
                    description: Hospitals that must have evaluated a version before the criteria are checked.
                    type: integer
                    minimum: 1
                    default: 2
                  approved:
                    description: Manually approved ModelVersion. It is served regardless of the criteria.
                    type: string
                    pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                  approvedBy:
                    description: Name of the approver.
                    type: string
                    maxLength: 200
                    default: ''
              pinnedVersion:
                description: 'Version that clients get in place of newer ones: a finished model that has passed
                  the gate. See docs/coordinate-hospitals.md#pin-a-version.'
                type: string
                pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
              about:
                description: Model card fields, such as the intended use; shown in reports.
                type: object
                default:
                  purpose: ''
                  critical: ''
                  care: ''
                  users: ''
                  patients: ''
                  period: ''
                  devices: ''
                  labels: ''
                  blinding: ''
                  site: ''
                  inequalities: ''
                  protocol: ''
                  size: ''
                  ethics: ''
                  funding: ''
                  contact: ''
                properties:
                  purpose:
                    description: What the model is for, and who uses it.
                    type: string
                    maxLength: 500
                    default: ''
                  critical:
                    description: The class that must not be overlooked, such as melanoma. Reports begin with it.
                    type: string
                    maxLength: 500
                    default: ''
                  care:
                    description: The step of the care pathway in which the model is used.
                    type: string
                    maxLength: 500
                    default: ''
                  users:
                    description: Who may use it, and with which training.
                    type: string
                    maxLength: 500
                    default: ''
                  patients:
                    description: 'Who the patients are: where they were seen, and how they were chosen.'
                    type: string
                    maxLength: 500
                    default: ''
                  period:
                    description: When the images were taken.
                    type: string
                    maxLength: 500
                    default: ''
                  devices:
                    description: The devices that took the images.
                    type: string
                    maxLength: 500
                    default: ''
                  labels:
                    description: Who labelled the images, and the reference standard.
                    type: string
                    maxLength: 500
                    default: ''
                  blinding:
                    description: What the labellers knew of other findings and of a model's predictions.
                    type: string
                    maxLength: 500
                    default: ''
                  site:
                    description: The source and the labellers of the aggregator's reference set, which is also training
                      data.
                    type: string
                    maxLength: 500
                    default: ''
                  inequalities:
                    description: Known inequalities in health between groups of patients.
                    type: string
                    maxLength: 500
                    default: ''
                  protocol:
                    description: Where the study's protocol and its registration are.
                    type: string
                    maxLength: 500
                    default: ''
                  size:
                    description: How the study's sample size was chosen.
                    type: string
                    maxLength: 500
                    default: ''
                  ethics:
                    description: The ethics approval, or why none is needed.
                    type: string
                    maxLength: 500
                    default: ''
                  funding:
                    description: Funding sources and conflicts of interest.
                    type: string
                    maxLength: 500
                    default: ''
                  contact:
                    description: The contact for questions.
                    type: string
                    maxLength: 500
                    default: ''
              expectedMembers:
                description: Hospitals that updates wait for. Defaults to all known hospitals. This does not restrict
                  access.
                type: array
                maxItems: 1000
                items:
                  type: string
                  pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
              job:
                description: Settings of merge Jobs. Ignored outside Kubernetes.
                type: object
                default:
                  imagePullSecrets: []
                  nodeSelector: {}
                  tolerations: []
                  backoffLimit: 3
                  ttlSecondsAfterFinished: 86400
                properties:
                  image:
                    description: Container image of merge Jobs. Defaults to the operator's setting.
                    type: string
                    minLength: 1
                  imagePullSecrets:
                    description: Names of Secrets for a private registry.
                    type: array
                    default: []
                    items:
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                  resources:
                    description: 'Resources of the Job''s container. Each value has its own default. Requests: cpu
                      500m, ephemeral-storage 256Mi, and memory of 7 times the base model''s weights, at least 1Gi.
                      The memory limit is twice the request, at least 4Gi.'
                    type: object
                    properties:
                      requests:
                        description: 'Resource requests of the container, such as cpu: 500m.'
                        type: object
                        maxProperties: 16
                        default: {}
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                          maxLength: 32
                        x-kubernetes-validations:
                        - rule: 'self.all(name, (type(self[name]) == string ? isQuantity(self[name]) && !self[name].startsWith(''-'')
                            : self[name] >= 0))'
                          message: each value must be a quantity such as 500m, 2 or 4Gi
                      limits:
                        description: 'Resource limits of the container, such as memory: 4Gi.'
                        type: object
                        maxProperties: 16
                        default: {}
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                          maxLength: 32
                        x-kubernetes-validations:
                        - rule: 'self.all(name, (type(self[name]) == string ? isQuantity(self[name]) && !self[name].startsWith(''-'')
                            : self[name] >= 0))'
                          message: each value must be a quantity such as 500m, 2 or 4Gi
                    x-kubernetes-validations:
                    - rule: '[''cpu'', ''memory'', ''ephemeral-storage''].all(name, !(name in self.requests) ||
                        !(name in self.limits) || !(type(self.requests[name]) == string ? isQuantity(self.requests[name])
                        && !self.requests[name].startsWith(''-'') : self.requests[name] >= 0) || !(type(self.limits[name])
                        == string ? isQuantity(self.limits[name]) && !self.limits[name].startsWith(''-'') : self.limits[name]
                        >= 0) || (type(self.requests[name]) == string ? quantity(self.requests[name]) : quantity(''0'').add(int(self.requests[name]))).compareTo((type(self.limits[name])
                        == string ? quantity(self.limits[name]) : quantity(''0'').add(int(self.limits[name]))))
                        <= 0)'
                      message: a request is larger than its limit
                      fieldPath: .requests
                  nodeSelector:
                    description: Node selector of the Job's Pod.
                    type: object
                    default: {}
                    additionalProperties:
                      type: string
                  tolerations:
                    description: Tolerations of the Job's Pod.
                    type: array
                    maxItems: 32
                    default: []
                    items:
                      type: object
                      properties:
                        key:
                          description: Taint key to tolerate. If absent, all taints match.
                          type: string
                        operator:
                          description: How the taint's value is compared.
                          type: string
                          enum:
                          - Equal
                          - Exists
                          default: Equal
                        value:
                          description: Taint value to match, for the operator Equal.
                          type: string
                        effect:
                          description: Taint effect to tolerate. If absent, all effects match.
                          type: string
                          enum:
                          - NoSchedule
                          - PreferNoSchedule
                          - NoExecute
                        tolerationSeconds:
                          description: How long a NoExecute taint is tolerated.
                          type: integer
                          minimum: 0
                      x-kubernetes-validations:
                      - rule: self.operator == 'Exists' || self.?key.orValue('') != ''
                        message: 'a toleration without a key needs operator: Exists'
                        fieldPath: .operator
                      - rule: self.operator == 'Equal' || self.?value.orValue('') == ''
                        message: 'a toleration with operator: Exists takes no value'
                        fieldPath: .operator
                      - rule: '!has(self.tolerationSeconds) || self.?effect.orValue('''') == ''NoExecute'''
                        message: 'tolerationSeconds needs effect: NoExecute'
                        fieldPath: .tolerationSeconds
                  priorityClassName:
                    description: PriorityClass of the Job's Pod.
                    type: string
                  backoffLimit:
                    description: Number of retries before the Job is marked failed.
                    type: integer
                    minimum: 0
                    maximum: 20
                    default: 3
                  ttlSecondsAfterFinished:
                    description: How long a finished Job and its logs are kept.
                    type: integer
                    minimum: 60
                    maximum: 315360000
                    default: 86400
              historyLimit:
                description: Number of Ready versions to keep.
                type: integer
                minimum: 1
                default: 5
              retentionDays:
                description: How long the resources of deleted vectors and of Superseded, Failed or Revoked versions
                  are kept.
                type: number
                minimum: 0
                maximum: 3650
                default: 30
              suspend:
                description: If true, no new version is started.
                type: boolean
                default: false
          status:
            description: Observed state, written by the aggregator.
            type: object
            properties:
              observedGeneration:
                description: The metadata.generation that this status is based on.
                type: integer
              latestVersion:
                description: The version that became Ready most recently.
                type: string
              servedVersion:
                description: The version that is served to clients.
                type: string
              waitingFor:
                description: What the policy is doing, in at most 120 characters.
                type: string
              update:
                description: The running or last update of the model.
                type: object
                required:
                - number
                - reason
                - startedAt
                - step
                - stepStartedAt
                properties:
                  number:
                    description: Number of the update, from 1.
                    type: integer
                  reason:
                    description: Why it began.
                    type: string
                    enum:
                    - FirstModel
                    - NewBaseModel
                    - NewData
                    - JoiningHospital
                    - Erasure
                    - Withdrawal
                    - InputLost
                    - AdminAction
                  baseModelRef:
                    description: Digest of its base model.
                    type: string
                  startedAt:
                    description: When it began.
                    type: string
                    format: date-time
                  step:
                    description: Its current step.
                    type: string
                    enum:
                    - Collecting
                    - Retraining
                    - Evaluating
                    - Ended
                  stepStartedAt:
                    description: When it reached that step.
                    type: string
                    format: date-time
                  awaitedHospitals:
                    description: Members that the step waits for.
                    type: array
                    items:
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                  waitsUntil:
                    description: 'The step''s deadline: from then on, it ends as soon as it has enough vectors.'
                    type: string
                    format: date-time
                  delivered:
                    description: Hospitals that have done the step's work.
                    type: array
                    items:
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                  declined:
                    description: Members that decline the step's work, each with the setting that causes it.
                    type: object
                    additionalProperties:
                      type: string
                  missingVectors:
                    description: How many more vectors the step needs, even after its deadline.
                    type: integer
                  enoughAt:
                    description: When the first model had enough vectors.
                    type: string
                    format: date-time
                  missedCollection:
                    description: Hospitals that did not answer while the update was collecting.
                    type: array
                    items:
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                  pendingVersion:
                    description: The merge that is ending the step.
                    type: string
                    pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
                  version:
                    description: 'Its newest merge: the one that hospitals retrain from, or else its last model.'
                    type: string
                    pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
                  failedVersion:
                    description: A failed merge. Delete it to merge again.
                    type: string
                    pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
                  choices:
                    description: What administrators had decided at the last merge. A change begins an update.
                    type: object
                    required:
                    - settings
                    properties:
                      settings:
                        description: The policy's method, generations and minimum numbers of hospitals.
                        type: string
                      accepted:
                        description: Vectors that were accepted after a quarantine.
                        type: array
                        items:
                          type: string
                          pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
                  outcome:
                    description: How it ended; absent while it runs.
                    type: string
                    enum:
                    - Served
                    - HeldBack
                    - Unchanged
                    - Failed
                    - Abandoned
                  message:
                    description: Why it began, and its step or outcome.
                    type: string
              nextUpdate:
                description: Why and when the next update begins.
                type: object
                properties:
                  reason:
                    description: Why another update is due; absent if none is.
                    type: string
                    enum:
                    - FirstModel
                    - NewBaseModel
                    - NewData
                    - JoiningHospital
                    - Erasure
                    - Withdrawal
                    - InputLost
                    - AdminAction
                  notBefore:
                    description: When trigger.minIntervalSeconds lets new data begin one; absent if it does now.
                    type: string
                    format: date-time
              erasureDeadline:
                description: When an erasure revokes the served version, unless another has replaced it.
                type: string
                format: date-time
              training:
                description: The training that hospitals are asked for.
                type: object
                required:
                - generation
                properties:
                  generation:
                    description: Generation of the vectors; 0 for top-ups.
                    type: integer
                  start:
                    description: Version to train from; absent for the base model.
                    type: string
                    pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
                  hospitals:
                    description: Hospitals that are asked, each with the last sequence number that it has sent.
                    type: object
                    additionalProperties:
                      type: integer
                  candidates:
                    description: Further hospitals, in the same form. The first that connect are asked for top-ups.
                    type: object
                    additionalProperties:
                      type: integer
                  topUps:
                    description: How many of the candidates are needed.
                    type: integer
              keepingImages:
                description: Hospitals that are asked to leave new images for the next update.
                type: array
                items:
                  type: string
                  pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
              cohortSize:
                description: Minimum number of new vectors in a merge; 1 if the method reveals vectors anyway.
                type: integer
              topUpHospitals:
                description: Hospitals that would train a top-up.
                type: array
                items:
                  type: string
                  pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
              conditions:
                description: 'Ready: the policy is being reconciled. Stalled: its spec must be corrected. ModelAvailable:
                  a version is served. Company: cohorts prevent versions from revealing a single hospital''s vector.
                  StoreHasRoom: the store has room for another vector. Described: the intended use is stated. Guarded:
                  the deny list is valid. ConsentConfirmed: every contributor''s withdrawals have arrived since
                  the last restore. BaseModelCurrent: the base model is not retired. UploadsUsed: nothing is quarantined
                  or left out. AgentsWorking: no member reports a failure. ErasuresDone: no erasure waits for anyone.
                  Pinned: clients get the pinned version; absent without a pin.'
                type: array
                items:
                  description: A standard Kubernetes condition (https://kubernetes.io/docs/reference/using-api/,
                    "Conditions").
                  type: object
                  required:
                  - type
                  - status
                  - reason
                  - lastTransitionTime
                  properties:
                    type:
                      description: Type of the condition, such as Ready.
                      type: string
                    status:
                      description: Whether the condition holds.
                      type: string
                      enum:
                      - 'True'
                      - 'False'
                      - Unknown
                    reason:
                      description: Machine-readable reason, in CamelCase.
                      type: string
                    message:
                      description: Human-readable explanation, including what to do next.
                      type: string
                    observedGeneration:
                      description: The metadata.generation that the condition is based on.
                      type: integer
                    lastTransitionTime:
                      description: When the status last changed.
                      type: string
                      format: date-time
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - type
            default:
              observedGeneration: -1
        x-kubernetes-validations:
        - rule: self.metadata.name.size() <= 52
          message: 'metadata.name of a MergePolicy has at most 52 characters: versions and labels are named after
            it'
    selectableFields:
    - jsonPath: .spec.baseModelRef
