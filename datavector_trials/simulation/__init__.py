"""Simulate a whole consortium in one process, with the agent's and the aggregator's own code.

Start with `api.simulate`. This package and `datavector_trials.demo` are the only parts of `datavector` that import
`agent` and `aggregator`.
"""
