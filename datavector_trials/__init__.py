"""Trials of a whole consortium on one machine: `simulation` in one process, and `demo` as separate processes.

Both run the agent and the aggregator, and so stand above them. Users reach them through `datavector.simulate` and the
commands, which load these modules by name.
"""
