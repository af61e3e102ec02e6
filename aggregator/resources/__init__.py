"""The resources that the aggregator reconciles, one module per kind. The CRDs are generated from these classes.

This package only defines data: it makes no decisions, and accesses neither files nor Kubernetes.
"""
