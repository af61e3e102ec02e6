"""Decides what the aggregator does next. Everything here is a pure function of a `snapshot` and the time.

Start with `planner.plan_round`, which calls three modules: `updates` decides when an update begins and ends, `versions`
decides what to merge and serve, and `retention` decides what to erase. The receiver calls `trainings` to learn which
hospitals to ask for a vector.

An *update* is one cycle of a policy: collect first vectors, merge them, have hospitals retrain from the merged model,
fit the final head, and choose thresholds. The glossary in docs/architecture.md defines the other terms.
"""
