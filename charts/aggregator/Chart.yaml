apiVersion: v2
name: datavector-aggregator
description: An aggregation site. It takes hospitals' data vectors and merges them into models; everything is a custom resource.
type: application
version: 0.14.0
appVersion: 0.14.0
kubeVersion: ">=1.32.0-0"
dependencies:
  - {name: crds, version: 0.0.0, condition: crds.enabled}
