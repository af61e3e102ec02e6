# Copied from charts/crds/templates/ by `make crds`. Do not edit.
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
        description: One hospital's weight delta from fine-tuning, and whether it is withdrawn.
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
            - hospital
            - baseModelRef
            - sequence
            - artifact
            - sampleCount
            properties:
              hospital:
                description: Hospital that uploaded the vector, as named in its certificate.
                type: string
                pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: hospital cannot change; a hospital that has something new sends a new vector
              baseModelRef:
                description: Digest of the base model that was fine-tuned.
                type: string
                pattern: ^sha256:[0-9a-f]{64}$
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: baseModelRef cannot change; a hospital that has something new sends a new vector
              sequence:
                description: Sequence number among the hospital's vectors; the highest is used.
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
                    description: Size in bytes.
                    type: integer
                    minimum: 1
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: artifact cannot change; a hospital that has something new sends a new vector
              sampleCount:
                description: Number of training images.
                type: integer
                minimum: 1
                maximum: 1000000000
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: sampleCount cannot change; a hospital that has something new sends a new vector
              classCounts:
                description: Training images per class, in the base model's order; 0 where a small count is suppressed.
                type: array
                maxItems: 10000
                default: []
                items:
                  type: integer
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: classCounts cannot change; a hospital that has something new sends a new vector
              generation:
                description: 0 if trained from the base model, 1 if retrained from a merged model of generation
                  0, and so on.
                type: integer
                minimum: 0
                default: 0
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: generation cannot change; a hospital that has something new sends a new vector
              start:
                description: ModelVersion that the vector was retrained from; absent for the base model.
                type: string
                pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: start cannot change; a hospital that has something new sends a new vector
              topUpOf:
                description: Sequence number of the vector of generation 0 whose training this one repeats with
                  a new seed.
                type: integer
                minimum: 1
              training:
                description: What the hospital used; absent if it did not say.
                type: object
                required:
                - epochs
                - steps
                - learningRate
                - noise
                properties:
                  epochs:
                    description: Passes over the training images.
                    type: integer
                    minimum: 0
                  steps:
                    description: Optimiser steps.
                    type: integer
                    minimum: 0
                  learningRate:
                    description: Peak learning rate.
                    type: number
                    minimum: 0
                  noise:
                    description: Noise, as a share of each base matrix's root mean square.
                    type: number
                    minimum: 0
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: training cannot change; a hospital that has something new sends a new vector
              accepted:
                description: Set to true after a manual review to merge the vector although it is quarantined.
                type: boolean
                default: false
              consent:
                description: Withdrawn revokes every version that contains the vector. It cannot be undone.
                type: string
                enum:
                - Granted
                - Withdrawn
                default: Granted
                x-kubernetes-validations:
                - rule: oldSelf == 'Granted' || self == 'Withdrawn'
                  message: consent that was withdrawn cannot be granted again; the hospital sends a new vector
              released:
                description: 'Deprecated: read as accepted, and cannot be set.'
                type: boolean
            x-kubernetes-validations:
            - rule: '!has(self.released) || has(oldSelf.released)'
              message: set accepted instead
              fieldPath: .released
          status:
            description: Observed state, written by the aggregator.
            type: object
            properties:
              storedAt:
                description: When the file was stored with the expected size, which makes the vector mergeable.
                type: string
                format: date-time
              withdrawnAt:
                description: When the vector was withdrawn.
                type: string
                format: date-time
              erasedAt:
                description: When the file was deleted from the store.
                type: string
                format: date-time
              mergedIn:
                description: Ready versions that contain the vector.
                type: array
                items:
                  type: string
              conditions:
                description: 'Ready: the vector can be merged. Stalled: it is in a terminal state or needs manual
                  action. Quarantined: it was flagged as an outlier. Erased: its file is deleted.'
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
        x-kubernetes-validations:
        - rule: '!(has(oldSelf.status) && has(oldSelf.status.withdrawnAt)) || (has(self.status) && has(self.status.withdrawnAt)
            && self.status.withdrawnAt == oldSelf.status.withdrawnAt)'
          message: 'a withdrawal stays recorded: withdrawnAt cannot change once it is set'
          fieldPath: .status.withdrawnAt
    selectableFields:
    - jsonPath: .spec.hospital
    - jsonPath: .spec.baseModelRef
    - jsonPath: .spec.consent
