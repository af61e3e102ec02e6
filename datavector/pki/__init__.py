"""Certificates: reading and checking them, renewing them in a running process, and issuing them.

`agent.transport` and `aggregator.receiver` decide what the holder of a certificate may do.
"""
