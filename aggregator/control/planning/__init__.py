"""Decides what the aggregator does next. Everything here is a pure function of a `Snapshot` of its state and the time.

`planner.plan_round` is the entry point, and `updates.plan_update` shows a whole update from top to bottom.

- `update_start`: why an update begins.
- `steps`: whom each step awaits, until when, and what it asks for.
- `merges` and `cohorts`: which vectors a merge holds, and whether it may.
- `versions` and `release_gate`: the jobs that build versions, and which version clients get.
- `revocation`, `erasures` and `retention`: what must go, and when.

The glossary in docs/architecture.md defines the terms.
"""
