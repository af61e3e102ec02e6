"""Decides what the aggregator does next. Everything here is a pure function of a `Snapshot` of its state and the time.

Start with `planner.plan_round`, which leaves the main decisions to three modules:

- `updates` decides when a training cycle begins and ends.
- `versions` decides when to merge, and which merged model clients get.
- `retention` decides which files to erase.

The receiver (the server that hospitals connect to) calls `trainings` to learn which hospitals to ask to train.

A training cycle is called an *update*. Hospitals fine-tune the base model, and upload their weight deltas, called
*vectors*. The aggregator merges the vectors, and hospitals retrain from the merged model. The aggregator then fits the
final classification head, and chooses decision thresholds. The glossary in docs/architecture.md defines the other
terms.
"""
