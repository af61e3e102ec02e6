# Copied from charts/crds/templates/ by `make crds`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: basemodels.datavector.dev
  labels:
    app.kubernetes.io/part-of: datavector
  annotations:
    helm.sh/resource-policy: keep
spec:
  group: datavector.dev
  names:
    kind: BaseModel
    listKind: BaseModelList
    plural: basemodels
    singular: basemodel
    shortNames:
    - dvbase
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
    - name: Architecture
      type: string
      jsonPath: .spec.architecture
    - name: Available
      type: string
      jsonPath: .status.conditions[?(@.type=="Available")].status
    - name: Digest
      type: string
      jsonPath: .spec.artifactDigest
      priority: 1
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    schema:
      openAPIV3Schema:
        description: A pretrained classifier that hospitals fine-tune. Its files are in the aggregator's store.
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
            - architecture
            - classes
            - inputSize
            - artifactDigest
            properties:
              architecture:
                description: Name of the backbone, such as efficientnet_lite0.
                type: string
                minLength: 1
              classes:
                description: Class label of each output, in order.
                type: array
                minItems: 2
                items:
                  type: string
              inputSize:
                description: Height and width of the input in pixels.
                type: integer
                minimum: 1
              artifactDigest:
                description: Digest of the base model in the store.
                type: string
                pattern: ^sha256:[0-9a-f]{64}$
            x-kubernetes-validations:
            - rule: self == oldSelf
              message: the spec of a BaseModel cannot change; create one under another name
          status:
            description: Observed state, written by the aggregator.
            type: object
            properties:
              conditions:
                description: 'Available: whether the base model''s files are in the store.'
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
