"""The objects that the aggregator reconciles: a module for each kind, and the definitions that are made of them.

No decisions, no files, no Kubernetes.
"""
