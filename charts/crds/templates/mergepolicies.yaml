# Generated from aggregator/resources/ by `make crds`. Do not edit.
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
    - name: Min
      type: integer
      jsonPath: .spec.trigger.minHospitals
      description: Hospitals that a version needs.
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
    - name: Described
      type: string
      jsonPath: .status.conditions[?(@.type=="Described")].status
      priority: 1
    - name: Waiting-For
      type: string
      jsonPath: .status.waitingFor
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    schema:
      openAPIV3Schema:
        description: When and how the vectors of a base model are merged.
        type: object
        required:
        - spec
        properties:
          metadata:
            type: object
          spec:
            description: What is asked for.
            type: object
            required:
            - baseModelRef
            properties:
              baseModelRef:
                description: 'Name or sha256: digest of a base model in the store.'
                type: string
                minLength: 1
              method:
                description: How vectors become one.
                type: object
                default:
                  name: auto
                  parameters: {}
                properties:
                  name:
                    description: Merge method; `datavector merge --methods` lists them. auto is the one that the
                      base model says.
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
                    description: The method's numbers by name, such as scale.
                    type: object
                    default: {}
                    additionalProperties:
                      type: number
                  candidates:
                    description: 'Ignored: policies had it before.'
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
              trigger:
                description: When arrivals become a version.
                type: object
                default:
                  minHospitals: 2
                  quietPeriodSeconds: 60
                  maxWaitSeconds: 3600
                properties:
                  minHospitals:
                    description: Fewer hospitals than this make no version.
                    type: integer
                    minimum: 1
                    default: 2
                  together:
                    description: 'New vectors enter a version only with those of so many hospitals, and leave with
                      them, so that nobody can compute a single hospital''s from several versions; at most minHospitals.
                      2 if absent, 1 where minHospitals is 1. 1: each hospital at once, for sites that trust all
                      readers.'
                    type: integer
                    minimum: 1
                  quietPeriodSeconds:
                    description: A version is made when nothing arrived for this long.
                    type: number
                    minimum: 0
                    maximum: 315360000
                    default: 60
                  maxWaitSeconds:
                    description: A version is made no later than this after there were enough hospitals; at least
                      quietPeriodSeconds.
                    type: number
                    minimum: 0
                    maximum: 315360000
                    default: 3600
                x-kubernetes-validations:
                - rule: self.maxWaitSeconds >= self.quietPeriodSeconds
                  message: maxWaitSeconds is shorter than quietPeriodSeconds
                  fieldPath: .maxWaitSeconds
                - rule: self.?together.orValue(1) <= self.minHospitals
                  message: together is more than minHospitals
                  fieldPath: .together
              generations:
                description: How hospitals that come by train on.
                type: object
                default:
                  most: 1
                properties:
                  most:
                    description: 'How often hospitals that come by may train on from a merged network. 0: only from
                      the base model. It counts with DINOv2 base models.'
                    type: integer
                    minimum: 0
                    maximum: 100
                    default: 1
                  minHospitals:
                    description: Hospitals that must have taught a network before others train on from it; trigger.minHospitals
                      if absent.
                    type: integer
                    minimum: 1
              gate:
                description: What a Ready version must pass before clients get it. If absent, it only needs thresholds,
                  where the served one has some.
                type: object
                properties:
                  demands:
                    description: Figures that a version must reach; without any, a person must approve it.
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
                          description: The first two are those at the screening threshold of the version that is
                            served.
                          type: string
                          enum:
                          - sensitivity
                          - specificity
                          - auroc
                        least:
                          description: The least that a version must reach.
                          type: number
                          minimum: 0
                          maximum: 1
                        mostBelow:
                          description: How far it may be below the served version, at hospitals that tried both.
                          type: number
                          minimum: 0
                          maximum: 1
                  minHospitals:
                    description: Hospitals that must have tried it before it is judged.
                    type: integer
                    minimum: 1
                    default: 2
                  approved:
                    description: ModelVersion that a person has approved. It is served, whatever its figures are.
                    type: string
                    pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                  approvedBy:
                    description: Who has approved it.
                    type: string
                    maxLength: 200
                    default: ''
              about:
                description: What only people know of the model; printed in its reports.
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
                    description: The step of care in which it is used.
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
                    description: Who labelled the images, and by which standard.
                    type: string
                    maxLength: 500
                    default: ''
                  blinding:
                    description: What those who labelled the images knew of other findings, and of a model's answers.
                    type: string
                    maxLength: 500
                    default: ''
                  site:
                    description: 'Whose the aggregation site''s own images are, and who labelled them: they teach
                      the model, too.'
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
                  ethics:
                    description: The ethics approval, or why none is needed.
                    type: string
                    maxLength: 500
                    default: ''
                  funding:
                    description: Who paid for it, and conflicts of interest.
                    type: string
                    maxLength: 500
                    default: ''
                  contact:
                    description: Whom to ask.
                    type: string
                    maxLength: 500
                    default: ''
              job:
                description: How Jobs run; of no meaning without Kubernetes.
                type: object
                default:
                  imagePullSecrets: []
                  nodeSelector: {}
                  tolerations: []
                  backoffLimit: 3
                  ttlSecondsAfterFinished: 86400
                properties:
                  image:
                    description: Image of merge Jobs; the operator's default if absent.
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
                    description: 'Resources of a Job''s container. Each value has its own default. Requests: cpu
                      500m, ephemeral-storage 256Mi, and memory of 7 times the base model''s weights, at least 1Gi.
                      The memory limit is twice the request, at least 4Gi.'
                    type: object
                    properties:
                      requests:
                        description: 'What is kept free for the container, such as cpu: 500m.'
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
                        description: 'The most that the container may use, such as memory: 4Gi.'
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
                    description: Labels that a Job's node must have.
                    type: object
                    default: {}
                    additionalProperties:
                      type: string
                  tolerations:
                    description: Taints that a Job's Pod tolerates.
                    type: array
                    maxItems: 32
                    default: []
                    items:
                      type: object
                      properties:
                        key:
                          description: Taint that is tolerated; every taint where absent.
                          type: string
                        operator:
                          description: How the taint's value is compared.
                          type: string
                          enum:
                          - Equal
                          - Exists
                          default: Equal
                        value:
                          description: The taint's value, for Equal.
                          type: string
                        effect:
                          description: Effect that is tolerated; every effect where absent.
                          type: string
                          enum:
                          - NoSchedule
                          - PreferNoSchedule
                          - NoExecute
                        tolerationSeconds:
                          description: For how long NoExecute is tolerated.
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
                    description: PriorityClass of a Job's Pod.
                    type: string
                  parallelism:
                    description: 'Ignored: policies had it before.'
                    type: integer
                  backoffLimit:
                    description: Failed Pods of a Job after which it has failed.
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
                description: Ready versions that are kept.
                type: integer
                minimum: 1
                default: 5
              retentionDays:
                description: How long the objects of ended versions and erased vectors are kept.
                type: number
                minimum: 0
                maximum: 3650
                default: 30
              suspend:
                description: 'true: no new version is started.'
                type: boolean
                default: false
              calibration:
                description: 'Ignored: policies had it before.'
                type: object
                x-kubernetes-preserve-unknown-fields: true
              evaluation:
                description: 'Ignored: policies had it before.'
                type: object
                x-kubernetes-preserve-unknown-fields: true
              head:
                description: 'Ignored: policies had it before.'
                type: object
                x-kubernetes-preserve-unknown-fields: true
              export:
                description: 'Ignored: policies had it before.'
                type: object
                x-kubernetes-preserve-unknown-fields: true
          status:
            description: What came of it; the aggregator writes it.
            type: object
            properties:
              observedGeneration:
                description: The metadata.generation that this status is about.
                type: integer
              latestVersion:
                description: The version that became Ready last.
                type: string
              servedVersion:
                description: The version that clients get.
                type: string
              waitingFor:
                description: What the policy waits for, as a sentence.
                type: string
              alone:
                description: Hospitals whose new vector waits for those of others, to enter a version with them.
                type: array
                items:
                  type: string
                  pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
              parted:
                description: Hospitals that are asked for a new vector, as the old one would give others away.
                type: array
                items:
                  type: string
                  pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
              conditions:
                description: 'Ready: whether the policy is carried out. Stalled: it must be changed first. ModelAvailable:
                  whether clients get a version. Company: whether versions give no single hospital away. StoreHasRoom:
                  whether the store takes another vector. Described: whether it says what the model is for. Guarded:
                  whether the deny list is understood. ConsentConfirmed: whether every hospital has confirmed its
                  consent since a restore.'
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
                      description: What the condition is about, such as Ready.
                      type: string
                    status:
                      description: Whether it holds.
                      type: string
                      enum:
                      - 'True'
                      - 'False'
                      - Unknown
                    reason:
                      description: Why, as one word for programs.
                      type: string
                    message:
                      description: Why, as a sentence for people, with what to do next.
                      type: string
                    observedGeneration:
                      description: The metadata.generation that this was said of.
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
