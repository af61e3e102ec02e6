"""The receiver: the gRPC server that hospitals call over the internet, with its authentication and limits.

The receiver reads and writes only the store, the folder that the aggregator's processes share. It depends on neither
SQLite nor Kubernetes.
"""
