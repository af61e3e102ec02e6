"""Kubernetes as processes on this machine (CLUSTER=here): a control plane alone, or with a node."""
