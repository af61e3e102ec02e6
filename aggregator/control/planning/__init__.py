"""Decides what the aggregator does next. Everything here is a pure function of a `snapshot` and the time.

Start with `planner.plan_round`, which calls three modules: `updates` decides when an update begins and ends, `versions`
decides what to merge and serve, and `retention` decides what to erase. The receiver (the server that hospitals connect
to) calls `trainings` to learn which hospitals to ask for a vector.

An *update* is one training cycle of a policy. Hospitals fine-tune the base model, and upload the weight deltas: their
*first vectors*. The aggregator merges them, and hospitals retrain from the merged model. The aggregator then fits the
final classification head, and chooses decision thresholds. The glossary in docs/architecture.md defines the other
terms.
"""
