"""What the aggregator does next, as pure functions of a `snapshot` and the time.

Start with `planner.plan_round`. It asks `updates` when an update begins and ends, `versions` what to merge and serve,
and `retention` what to erase. `trainings` tells the receiver which hospitals to ask for a vector.
"""
