"""The chains of merges that 0.15.0's planner has built become tables with their next vector, and not before."""

import json
import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase
from tests.aggregator.control.consortium import Consortium
from tests.aggregator.control.planning.promises import assert_no_vector_is_isolated, assert_up_to_date, slots
from tests.aggregator.samples import evaluation
from tests.released.conftest import LAST_WITH_CHAINS, check_out


def upgrade(state) -> Consortium:
    consortium = Consortium(dict.fromkeys((*(f"h{number}" for number in range(5)), "new"), 30))
    consortium.members = set(state["members"])
    aggregator = consortium.aggregator
    aggregator.now += timedelta(days=10)
    aggregator.files.released = state["released"]
    for vector in map(DataVector.parse, state["vectors"]):
        hospital = vector.spec.hospital
        aggregator.vectors[vector.name] = vector
        if not vector.spec.start:
            aggregator.data_sequences[hospital] = vector.spec.sequence
            consortium.agents[hospital].edition += 1
        consortium.data[vector.name] = (hospital, consortium.editions[hospital])
        if not vector.status.erased_at:
            aggregator.files.blobs.add(vector.name)
    for version in map(ModelVersion.parse, state["versions"]):
        aggregator.versions[version.name] = version
        if version.status.phase is Phase.READY:
            aggregator.files.on_disk.add(version.name)
            aggregator.files.feature_statistics[version.spec.backbone_id] = {}
            aggregator.files.evaluations[version.name] = evaluation(**dict.fromkeys(state["members"], True))
    for agent in map(consortium.agents.get, consortium.members):
        agent.trained, agent.is_running = (aggregator.base.digest, agent.edition), True
        agent.evaluated = set(aggregator.versions)
    return consortium


def test_upgrade_changes_nothing_until_the_next_vector(tmp_path):
    check_out(LAST_WITH_CHAINS, tmp_path)
    script = Path(__file__).with_name("old_histories.py").read_text()
    command = [sys.executable, "-c", script, os.environ.get("HISTORIES", "12")]
    chains = 0
    for seed, line in enumerate(subprocess.check_output(command, cwd=tmp_path).splitlines()):
        consortium = upgrade(json.loads(line))
        versions = set(consortium.aggregator.versions)
        before = consortium.served
        consortium.run()
        if before and set(before.hospitals) == consortium.members:  # otherwise the old planner was stuck
            assert set(consortium.aggregator.versions) == versions, seed
            assert not consortium.trainings, seed
            assert consortium.served.name == before.name
            chains += len(slots(consortium, before)) > len(set(slots(consortium, before)))

        consortium.send_new_data("new" if seed % 2 or not before else min(consortium.members))
        consortium.run()
        expected = [(name, generation) for name in sorted(consortium.members) for generation in (0, 1)]
        assert slots(consortium, consortium.served) == expected, seed
        assert_up_to_date(consortium, consortium.members)
        assert_no_vector_is_isolated(consortium)

        if "new" in consortium.members and len(consortium.members) > 2:
            consortium.withdraw("new")
            assert not (consortium.served and consortium.served.is_chain), seed
            consortium.run()
            assert_up_to_date(consortium, consortium.members)
    assert chains > 3, "the old planner has not run"
