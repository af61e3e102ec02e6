apiVersion: v2
name: datavector-aggregator
description: The DataVector aggregator for asynchronous federated learning. It merges hospitals' data vectors into models, managed as custom resources.
type: application
version: 0.24.0
appVersion: 0.24.0
kubeVersion: ">=1.32.0-0"
dependencies:
  - {name: crds, version: 0.0.0, condition: crds.enabled}
