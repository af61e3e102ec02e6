"""From vectors to a release. `Making` (version.py) has the steps, which `aggregator.job` takes one after the other."""
