# Generated from aggregator/resources/ by `make crds`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: modelversions.datavector.dev
  labels:
    app.kubernetes.io/part-of: datavector
  annotations:
    helm.sh/resource-policy: keep
spec:
  group: datavector.dev
  names:
    kind: ModelVersion
    listKind: ModelVersionList
    plural: modelversions
    singular: modelversion
    shortNames:
    - dvmodel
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
    - name: Policy
      type: string
      jsonPath: .spec.policyRef
    - name: Phase
      type: string
      jsonPath: .status.phase
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Gate
      type: string
      jsonPath: .status.conditions[?(@.type=="Served")].reason
      priority: 1
    - name: Generation
      type: integer
      jsonPath: .spec.generation
      description: '0: trained from the base model.'
      priority: 1
    - name: Interim
      type: boolean
      jsonPath: .status.interim
      description: Its update is still running.
      priority: 1
    - name: Balanced-Accuracy
      type: number
      jsonPath: .status.evaluation.all.balancedAccuracy
      description: Pooled over all hospitals that evaluated the version.
      priority: 1
    - name: Message
      type: string
      jsonPath: .status.message
      priority: 1
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    schema:
      openAPIV3Schema:
        description: One merged model, its inputs and its lifecycle.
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
            - policyRef
            - baseModelRef
            - method
            - inputs
            - inputsHash
            properties:
              policyRef:
                description: Name of the MergePolicy that created the version.
                type: string
                pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
              baseModelRef:
                description: Digest of the base model.
                type: string
                pattern: ^sha256:[0-9a-f]{64}$
              method:
                description: How the vectors are merged.
                type: object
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
              generation:
                description: Generation of the newest vectors in the version.
                type: integer
                default: 0
              start:
                description: ModelVersion to whose weights the vectors are added; absent for the base model.
                type: string
                pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
              inputs:
                description: All vectors in the version, sorted by digest.
                type: array
                minItems: 1
                items:
                  type: object
                  required:
                  - dataVector
                  - hospital
                  - digest
                  - sampleCount
                  properties:
                    dataVector:
                      description: Name of the DataVector.
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
                    hospital:
                      description: Hospital that uploaded the vector.
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                    digest:
                      description: Digest of the vector's file.
                      type: string
                      pattern: ^sha256:[0-9a-f]{64}$
                    sampleCount:
                      description: Number of training images.
                      type: integer
                    classCounts:
                      description: Training images per class, as announced with the vector.
                      type: array
                      items:
                        type: integer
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
                    generation:
                      description: Generation of the vector.
                      type: integer
                      default: 0
                    held:
                      description: True if the vector is inherited from a model that this version builds on.
                      type: boolean
                      default: false
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - dataVector
              replaced:
                description: Inputs that are not in the sum, but in a model from which a hospital retrained. Absent
                  in generation 0.
                type: array
                items:
                  type: string
                  pattern: ^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$
              body:
                description: The merge's key in the store's record of all merges.
                type: string
                default: ''
              guests:
                description: 'Deprecated: uploads other than vectors, in versions up to 0.22.0.'
                type: array
                default: []
                items:
                  description: An upload of a kind that only stored versions contain. Its withdrawal still revokes
                    them.
                  type: object
                  required:
                  - hospital
                  - digest
                  properties:
                    hospital:
                      description: Hospital that sent it.
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                    digest:
                      description: Digest of the upload.
                      type: string
                      pattern: ^sha256:[0-9a-f]{64}$
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - digest
              inputsHash:
                description: SHA-256 of all inputs of the version.
                type: string
            x-kubernetes-validations:
            - rule: self == oldSelf
              message: the spec of a ModelVersion cannot change; change its MergePolicy, which makes a new version
          status:
            description: Observed state, written by the aggregator.
            type: object
            properties:
              phase:
                description: Lifecycle phase of the version.
                type: string
                enum:
                - Pending
                - Ready
                - Superseded
                - Failed
                - Revoked
              attempts:
                description: Failed attempts of the merge Job, not counting transient failures.
                type: integer
              retryAt:
                description: When the merge Job is retried.
                type: string
                format: date-time
              message:
                description: Human-readable details about the phase.
                type: string
              last:
                description: True for the last model of an update, which hospitals evaluate.
                type: boolean
              interim:
                description: True while its update is still running. Only then can its thresholds change.
                type: boolean
              evaluation:
                description: Scores on held-out images.
                type: object
                properties:
                  site:
                    description: Score on the aggregator's reference set.
                    type: object
                    required:
                    - images
                    - accuracy
                    - margin
                    - balancedAccuracy
                    - balancedMargin
                    properties:
                      images:
                        description: Number of held-out images.
                        type: integer
                      accuracy:
                        description: Fraction of them that is classified correctly.
                        type: number
                      margin:
                        description: Half-width of the 95% confidence interval of the accuracy.
                        type: number
                      balancedAccuracy:
                        description: Mean of the per-class recalls. Equals the accuracy if fewer than two classes
                          occur.
                        type: number
                      balancedMargin:
                        description: Half-width of the 95% confidence interval of the balanced accuracy.
                        type: number
                      classes:
                        description: Number of classes that have patients; absent if unknown.
                        type: integer
                  hospitals:
                    description: Score at each hospital that evaluated the version.
                    type: object
                    additionalProperties:
                      type: object
                      required:
                      - images
                      - accuracy
                      - margin
                      - balancedAccuracy
                      - balancedMargin
                      - external
                      properties:
                        images:
                          description: Number of held-out images.
                          type: integer
                        accuracy:
                          description: Fraction of them that is classified correctly.
                          type: number
                        margin:
                          description: Half-width of the 95% confidence interval of the accuracy.
                          type: number
                        balancedAccuracy:
                          description: Mean of the per-class recalls. Equals the accuracy if fewer than two classes
                            occur.
                          type: number
                        balancedMargin:
                          description: Half-width of the 95% confidence interval of the balanced accuracy.
                          type: number
                        classes:
                          description: Number of classes that have patients; absent if unknown.
                          type: integer
                        external:
                          description: 'True for external validation: the hospital contributed nothing to the model.'
                          type: boolean
                  all:
                    description: Score pooled over these hospitals.
                    type: object
                    required:
                    - images
                    - accuracy
                    - margin
                    - balancedAccuracy
                    - balancedMargin
                    properties:
                      images:
                        description: Number of held-out images.
                        type: integer
                      accuracy:
                        description: Fraction of them that is classified correctly.
                        type: number
                      margin:
                        description: Half-width of the 95% confidence interval of the accuracy.
                        type: number
                      balancedAccuracy:
                        description: Mean of the per-class recalls. Equals the accuracy if fewer than two classes
                          occur.
                        type: number
                      balancedMargin:
                        description: Half-width of the 95% confidence interval of the balanced accuracy.
                        type: number
                      classes:
                        description: Number of classes that have patients; absent if unknown.
                        type: integer
              weightsSha256:
                description: SHA-256 of the merged weights.
                type: string
              releaseDigest:
                description: 'Digest of the release''s immutable files: model and labels.'
                type: string
              readyAt:
                description: When the version became Ready.
                type: string
                format: date-time
              conditions:
                description: 'Ready: the release is built. Served: it has passed the release gate; absent if it
                  was never held back. Revoked: an input was withdrawn. Stalled: the version is Superseded, Failed
                  or Revoked. ResultsWithdrawn: evaluation results were deleted. Pinned: clients get it in place
                  of newer versions.'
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
              head:
                description: 'Deprecated: tells whether a version of 0.22.0 or older is a last model.'
                type: object
                properties:
                  kind:
                    description: Deprecated.
                    type: string
        x-kubernetes-validations:
        - rule: oldSelf.?status.?phase.orValue('') != 'Revoked' || self.?status.?phase.orValue('') == 'Revoked'
          message: 'a Revoked version stays Revoked: it contains a vector whose consent was withdrawn'
          fieldPath: .status.phase
    selectableFields:
    - jsonPath: .spec.policyRef
    - jsonPath: .status.phase
