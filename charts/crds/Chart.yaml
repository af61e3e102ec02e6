apiVersion: v2
name: datavector-crds
description: The custom resources of DataVector. Removing this chart keeps them, and every object of theirs.
type: application
version: 0.14.0
kubeVersion: ">=1.32.0-0"
