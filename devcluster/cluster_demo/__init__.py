"""`make demo-cluster`: creates a cluster, and types the commands of docs/run-on-kubernetes.md in it."""
