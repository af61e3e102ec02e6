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
      description: '0: of the base model''s vectors.'
      priority: 1
    - name: Head
      type: string
      jsonPath: .status.head.kind
      description: Where the last layer comes from.
      priority: 1
    - name: Balanced-Accuracy
      type: number
      jsonPath: .status.evaluation.all.balancedAccuracy
      description: On the images of all hospitals that came by.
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
        description: 'One merged model: which vectors are in it, and how far it has come.'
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
            - policyRef
            - baseModelRef
            - method
            - inputs
            - inputsHash
            properties:
              policyRef:
                description: Name of the MergePolicy that asked for it.
                type: string
                pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
              baseModelRef:
                description: Digest of the base model.
                type: string
                pattern: ^sha256:[0-9a-f]{64}$
              method:
                description: How the vectors become one.
                type: object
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
              generation:
                description: Of the newest vectors in it.
                type: integer
                default: 0
              start:
                description: ModelVersion to whose network the vectors are added; absent for the base model.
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
                      description: Who sent it.
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                    digest:
                      description: Digest of its file.
                      type: string
                      pattern: ^sha256:[0-9a-f]{64}$
                    sampleCount:
                      description: Training images.
                      type: integer
                    toldCount:
                      description: Those of them in classes that the hospital tells of.
                      type: integer
                      default: 0
                    generation:
                      description: Generation of the vector.
                      type: integer
                      default: 0
                    held:
                      description: 'true: it is in the network that the version starts from.'
                      type: boolean
                      default: false
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - dataVector
              body:
                description: Digest of the above, which fixes the network but for its last layer.
                type: string
                default: ''
              visits:
                description: Whose sums of that network's features make the last layer; sorted by hospital.
                type: array
                default: []
                items:
                  type: object
                  required:
                  - hospital
                  - digest
                  properties:
                    hospital:
                      description: Who came by.
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                    digest:
                      description: Digest of the sums that it left.
                      type: string
                      pattern: ^sha256:[0-9a-f]{64}$
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - hospital
              guests:
                description: Guests whose sums count there, too.
                type: array
                default: []
                items:
                  type: object
                  required:
                  - hospital
                  - digest
                  properties:
                    hospital:
                      description: Who came by.
                      type: string
                      pattern: ^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$
                    digest:
                      description: Digest of the sums that it left.
                      type: string
                      pattern: ^sha256:[0-9a-f]{64}$
                    held:
                      description: 'true: its sums are in a network that the version goes on from.'
                      type: boolean
                      default: false
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - digest
              inputsHash:
                description: SHA-256 of all that goes into the version.
                type: string
              classCounts:
                description: Training images of each class by hospital, as in their vectors; only where images have
                  several labels.
                type: object
                additionalProperties:
                  type: array
                  items:
                    type: integer
            x-kubernetes-validations:
            - rule: self == oldSelf
              message: the spec of a ModelVersion cannot change; change its MergePolicy, which makes a new version
          status:
            description: What came of it; the aggregator writes it.
            type: object
            properties:
              phase:
                description: Where the version stands.
                type: string
                enum:
                - Pending
                - Ready
                - Superseded
                - Failed
                - Revoked
              attempts:
                description: Tries of the Job that failed for a reason of its inputs.
                type: integer
              retryAt:
                description: When the Job is tried again.
                type: string
                format: date-time
              message:
                description: Why it stands there, as a sentence.
                type: string
              head:
                description: Where the last layer comes from.
                type: object
                required:
                - kind
                properties:
                  kind:
                    description: merged of the hospitals' own, solved from the site's images, or from hospitals'
                      sums.
                    type: string
                    enum:
                    - merged
                    - site
                    - hospitals
                  hospitals:
                    description: The share of each hospital in the sums; the rest are the site's images.
                    type: object
                    additionalProperties:
                      type: number
                  guests:
                    description: The share of each guest, likewise.
                    type: object
                    additionalProperties:
                      type: number
                  images:
                    description: Images of hospitals that were summed, without those of guests.
                    type: integer
                  note:
                    description: What else there is to know, as a sentence.
                    type: string
              evaluation:
                description: What it reaches, by place.
                type: object
                properties:
                  site:
                    description: On the aggregation site's own images.
                    type: object
                    required:
                    - images
                    - accuracy
                    - margin
                    - balancedAccuracy
                    - balancedMargin
                    properties:
                      images:
                        description: Held-out images.
                        type: integer
                      accuracy:
                        description: Share of them that was recognised.
                        type: number
                      margin:
                        description: Half the width of its 95 % interval.
                        type: number
                      balancedAccuracy:
                        description: Mean over the classes of the share that was recognised; of fewer than two classes,
                          the accuracy.
                        type: number
                      balancedMargin:
                        description: Half the width of its 95 % interval.
                        type: number
                      classes:
                        description: Classes of which there are patients; absent if unknown.
                        type: integer
                  hospitals:
                    description: On the images of hospitals that came by.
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
                          description: Held-out images.
                          type: integer
                        accuracy:
                          description: Share of them that was recognised.
                          type: number
                        margin:
                          description: Half the width of its 95 % interval.
                          type: number
                        balancedAccuracy:
                          description: Mean over the classes of the share that was recognised; of fewer than two
                            classes, the accuracy.
                          type: number
                        balancedMargin:
                          description: Half the width of its 95 % interval.
                          type: number
                        classes:
                          description: Classes of which there are patients; absent if unknown.
                          type: integer
                        external:
                          description: 'Whether it was the first contact: nothing of this hospital is in the model.'
                          type: boolean
                  all:
                    description: On those of all these hospitals together.
                    type: object
                    required:
                    - images
                    - accuracy
                    - margin
                    - balancedAccuracy
                    - balancedMargin
                    properties:
                      images:
                        description: Held-out images.
                        type: integer
                      accuracy:
                        description: Share of them that was recognised.
                        type: number
                      margin:
                        description: Half the width of its 95 % interval.
                        type: number
                      balancedAccuracy:
                        description: Mean over the classes of the share that was recognised; of fewer than two classes,
                          the accuracy.
                        type: number
                      balancedMargin:
                        description: Half the width of its 95 % interval.
                        type: number
                      classes:
                        description: Classes of which there are patients; absent if unknown.
                        type: integer
              weightsSha256:
                description: SHA-256 of the merged weights.
                type: string
              releaseDigest:
                description: Digest of the release's model and labels, which never change.
                type: string
              readyAt:
                description: When it became Ready.
                type: string
                format: date-time
              conditions:
                description: Ready; Served, if anything kept it from clients; Revoked; Stalled once it has ended.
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
        - rule: oldSelf.?status.?phase.orValue('') != 'Revoked' || self.?status.?phase.orValue('') == 'Revoked'
          message: 'a Revoked version stays Revoked: it contains a vector whose consent was withdrawn'
          fieldPath: .status.phase
    selectableFields:
    - jsonPath: .spec.policyRef
    - jsonPath: .status.phase
