# Generated from aggregator/resources/ by `make crds`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: datavectors.datavector.dev
  labels:
    app.kubernetes.io/part-of: datavector
  annotations:
    helm.sh/resource-policy: keep
spec:
  group: datavector.dev
  names:
    kind: DataVector
    listKind: DataVectorList
    plural: datavectors
    singular: datavector
    shortNames:
    - dvec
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
    - name: Hospital
      type: string
      jsonPath: .spec.hospital
    - name: Sequence
      type: integer
      jsonPath: .spec.sequence
    - name: Images
      type: integer
      jsonPath: .spec.sampleCount
    - name: Generation
      type: integer
      jsonPath: .spec.generation
      priority: 1
    - name: Consent
      type: string
      jsonPath: .spec.consent
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Reason
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
      priority: 1
    - name: Merged-In
      type: string
      jsonPath: .status.mergedIn
      description: Ready versions that contain it.
    - name: Erased
      type: date
      jsonPath: .status.erasedAt
      description: How long ago its file was erased.
      priority: 1
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    schema:
      openAPIV3Schema:
        description: What one hospital's fine-tuning changed, and whether it may be used.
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
            - hospital
            - baseModelRef
            - sequence
            - artifact
            - sampleCount
            properties:
              hospital:
                description: 'Who sent it: the name in the certificate.'
                type: string
                pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: hospital cannot change; a hospital that has something new sends a new vector
              baseModelRef:
                description: Digest of the base model that it was trained from.
                type: string
                pattern: ^sha256:[0-9a-f]{64}$
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: baseModelRef cannot change; a hospital that has something new sends a new vector
              sequence:
                description: Number of the hospital's vector; the highest counts.
                type: integer
                minimum: 1
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: sequence cannot change; a hospital that has something new sends a new vector
              artifact:
                description: The vector's file in the store.
                type: object
                required:
                - digest
                - size
                properties:
                  digest:
                    description: SHA-256 of the content, as sha256:<hex>.
                    type: string
                    pattern: ^sha256:[0-9a-f]{64}$
                  size:
                    description: Bytes.
                    type: integer
                    minimum: 1
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: artifact cannot change; a hospital that has something new sends a new vector
              sampleCount:
                description: Training images.
                type: integer
                minimum: 1
                maximum: 1000000000
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: sampleCount cannot change; a hospital that has something new sends a new vector
              classCounts:
                description: Training images of each class, in the base model's order; 0 for fewer than the hospital
                  tells.
                type: array
                maxItems: 10000
                default: []
                items:
                  type: integer
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: classCounts cannot change; a hospital that has something new sends a new vector
              generation:
                description: 0 if it was trained from the base model, 1 from a merged network of such vectors, and
                  so on.
                type: integer
                minimum: 0
                default: 0
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: generation cannot change; a hospital that has something new sends a new vector
              start:
                description: ModelVersion whose network it was trained from; absent for the base model.
                type: string
                pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: start cannot change; a hospital that has something new sends a new vector
              accepted:
                description: 'true: a person has looked at it, and it is merged though it is out of line.'
                type: boolean
                default: false
              released:
                description: What accepted was called before; it counts as well.
                type: boolean
              consent:
                description: Withdrawn takes the vector out of every model; there is no way back.
                type: string
                enum:
                - Granted
                - Withdrawn
                default: Granted
                x-kubernetes-validations:
                - rule: oldSelf == 'Granted' || self == 'Withdrawn'
                  message: consent that was withdrawn cannot be granted again; the hospital sends a new vector
          status:
            description: What came of it; the aggregator writes it.
            type: object
            properties:
              storedAt:
                description: 'Since when it may be merged: its file is here, and fits.'
                type: string
                format: date-time
              withdrawnAt:
                description: When its consent was withdrawn.
                type: string
                format: date-time
              erasedAt:
                description: When its file was erased from the store.
                type: string
                format: date-time
              mergedIn:
                description: Ready versions that contain it.
                type: array
                items:
                  type: string
              conditions:
                description: 'Ready: whether it may be merged. Stalled: it has ended, or waits for a person. Quarantined:
                  it was out of line. Erased: its file is gone.'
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
        x-kubernetes-validations:
        - rule: '!(has(oldSelf.status) && has(oldSelf.status.withdrawnAt)) || (has(self.status) && has(self.status.withdrawnAt)
            && self.status.withdrawnAt == oldSelf.status.withdrawnAt)'
          message: 'a withdrawal stays recorded: withdrawnAt cannot change once it is set'
          fieldPath: .status.withdrawnAt
        - rule: '!(has(oldSelf.status) && has(oldSelf.status.erasedAt)) || (has(self.status) && has(self.status.erasedAt)
            && self.status.erasedAt == oldSelf.status.erasedAt)'
          message: 'an erasure stays recorded: erasedAt cannot change once it is set'
          fieldPath: .status.erasedAt
    selectableFields:
    - jsonPath: .spec.hospital
    - jsonPath: .spec.baseModelRef
    - jsonPath: .spec.consent
