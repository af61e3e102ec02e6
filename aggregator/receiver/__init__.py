"""The receiver: the server that hospitals call over the internet, and the checks of who may do what there.

The receiver reads and writes only the store. It knows neither SQLite nor Kubernetes.
"""
