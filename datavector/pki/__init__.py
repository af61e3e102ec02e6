"""Public key infrastructure: issuing, validating and reloading X.509 certificates, and encrypted files for offline use.

This package only authenticates. `agent.transport` and `aggregator.receiver` decide what an identity may do.
"""
