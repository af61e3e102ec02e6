apiVersion: v2
name: datavector-crds
description: The CRDs of DataVector. Uninstalling this chart keeps them and all their objects.
type: application
version: 0.24.0
kubeVersion: ">=1.32.0-0"
