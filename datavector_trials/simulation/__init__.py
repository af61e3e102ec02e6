"""Simulate a whole consortium in one process, with the agent's and the aggregator's own code.

Start with `api.simulate`.
"""
