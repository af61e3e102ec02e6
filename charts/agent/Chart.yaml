apiVersion: v2
name: datavector-agent
description: A hospital's agent. It fine-tunes a shared classifier on local images, and uploads the weight delta and evaluation results.
type: application
version: 0.24.0
appVersion: 0.24.0
kubeVersion: ">=1.32.0-0"
