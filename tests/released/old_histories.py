"""Run in a checkout of 0.15.0: prints, as JSON lines, the resources that its planner leaves after random histories."""

import json
import random
import sys
from dataclasses import replace

from tests.aggregator.control.test_anonymity_cohorts import apply_and_settle

from datavector.artifacts.training_recipe import full_fine_tuning_recipe
from tests.aggregator.control import simulation
from tests.aggregator.control.simulation import Aggregator
from tests.aggregator.samples import policy

# The recipe determines the merge method, so it must be that of today's sample base model.
simulation.RETRAINABLE_BASE = replace(
    simulation.RETRAINABLE_BASE, recipe=full_fine_tuning_recipe(any_orientation=False)
)

for seed in range(int(sys.argv[1])):
    rng = random.Random(seed)
    aggregator = Aggregator(policies=[policy("trial", method="auto", generations=1, quiet=0)])
    members = set()
    for _ in range(rng.randint(4, 16)):
        hospital = f"h{rng.randrange(5)}"
        if len(members) > 3 and hospital in members and rng.random() < 0.1:
            apply_and_settle(aggregator, "withdraw", hospital)
            members.remove(hospital)
        else:
            apply_and_settle(
                aggregator, "retrain" if hospital in members and rng.random() < 0.8 else "arrive", hospital
            )
            members.add(hospital)
    for hospital in 4 * sorted(members):  # until nobody is asked for anything
        apply_and_settle(aggregator, "retrain", hospital)
    state = {
        "members": sorted(members),
        "vectors": [vector.dump() for vector in aggregator.vectors.values()],
        "versions": [version.dump() for version in aggregator.versions.values()],
        "released": aggregator.released,
    }
    print(json.dumps(state))
