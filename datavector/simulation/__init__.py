"""Simulate a whole consortium in one process, with the agent's and the aggregator's own code.

Start with `api.simulate`. This package and `datavector.demo` are the only parts of the library that import `agent` and
`aggregator`.
"""
