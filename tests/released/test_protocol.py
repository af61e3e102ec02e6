"""Released agents against the current aggregator, and the current agent against released aggregators."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from aggregator.resources.version import newest_served
from datavector.artifacts.training_recipe import Mode
from datavector.backbones.factory import build_model
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.files.graph_cache import write_graph_cached
from tests.integration.processes import ENVIRONMENT, ROOT, Aggregator, until
from tests.released.conftest import COMMITS, PROMISED, Release, await_version_with, upgraded
from tests.released.deployment import Deployment, stored_resources
from tests.released.recording import COLOURS

READ_EVERY_FORMAT = PROMISED[8:]  # since 0.16.0
WITHOUT_RETRAINING = ("agent", "--once", "--set", "training.retrain=false")
NO_EVALUATIONS = {"609bb028900cd70a122b2335d069fd3393bc52fb": "uses tasks, which the current agent lacks"}


def test_released_agent_uploads_evaluates_and_withdraws_at_current_aggregator(
    checkout: Path, released_state: Release, tmp_path: Path
):
    with upgraded(released_state, tmp_path) as (deployment, aggregator):
        upload_evaluate_and_withdraw(checkout, "centre", deployment, aggregator)


def upload_evaluate_and_withdraw(checkout: Path, name: str, deployment: Deployment, aggregator: Aggregator) -> None:
    upload_output = deployment.run_hospital(checkout, name, aggregator.address, "agent", "--once").succeed()
    assert f"delivered: {name}-" in upload_output
    model = await_version_with(aggregator, name)

    def has_evaluated() -> bool:
        if "no task waits" in deployment.evaluate(checkout, name, aggregator.address):  # the first release cannot
            return True
        # If the served model is of generation 1, the joiner must retrain before one with its vector is evaluated.
        deployment.run_hospital(checkout, name, aggregator.address, "agent", "--once").succeed()
        versions = (version for version in aggregator.versions().values() if name in version.hospitals)
        return any(version.status.evaluation and name in version.status.evaluation.hospitals for version in versions)

    until(has_evaluated, "its evaluation of a model with its vector", process=aggregator.process)
    withdraw_output = deployment.withdraw(checkout, name, aggregator.address)
    assert f"withdrawn: {name}-" in withdraw_output
    assert model.name in withdraw_output
    until(
        lambda: aggregator.versions()[model.name].status.phase.value == "Revoked",
        f"{model.name} revoked",
        process=aggregator.process,
    )


def test_joining_released_agents_are_merged_as_a_cohort_and_retrain(checkout: Path, release: Release):
    deployment = release.deployment
    aggregator = deployment.start_aggregator(ROOT)
    generation = newest_served(aggregator.versions().values()).spec.generation  # 1 since 0.2.0
    agents = [deployment.run_hospital(checkout, name, aggregator.address, "agent") for name in ("centre", "east")]
    assert {"centre", "east", "north", "south"} == {*await_version_with(aggregator, "centre").hospitals}

    def is_served() -> bool:
        assert [agent.output for agent in agents if agent.ended] == []
        served = newest_served(aggregator.versions().values())
        return served.spec.generation == generation and served.latest_contributors >= {"centre", "east"}

    until(is_served, f"a served model with their generation {generation}", process=aggregator.process)


def test_legacy_tasks_only_flag_neither_trains_nor_uploads(release: Release):
    deployment = release.deployment
    aggregator = deployment.start_aggregator(ROOT, suspend=True)
    printed = deployment.run_hospital(ROOT, "north", aggregator.address, "agent", "--tasks-only", seed=1).succeed()
    assert re.search("evaluation of trial-|there is no new release to evaluate", printed)
    assert "epoch" not in printed
    assert "delivered" not in printed


def test_current_agent_uploads_withdraws_and_rejoins_at_released_aggregator(commit: str, release: Release):
    deployment = release.deployment
    aggregator = deployment.start_aggregator(release.checkout, suspend=True)  # this test needs no new version
    printed = deployment.run_hospital(ROOT, "centre", aggregator.address, *WITHOUT_RETRAINING).succeed()
    assert "delivered: centre-" in printed
    assert ("evaluation of" in printed) == (commit not in NO_EVALUATIONS)
    await_consents(deployment, aggregator, "Granted")

    prompt_output = decline_withdrawal(deployment.folder / "centre/agent.toml")
    assert "nothing was withdrawn" in prompt_output
    assert consents(deployment) == ["Granted"]
    assert "withdrawn: centre-" in deployment.withdraw(ROOT, "centre", aggregator.address)
    await_consents(deployment, aggregator, "Withdrawn")

    # the agent replays earlier withdrawals at each start, which must not withdraw later vectors
    deployment.run_hospital(ROOT, "centre", aggregator.address, "rejoin").succeed()
    for _ in range(2):
        deployment.run_hospital(ROOT, "centre", aggregator.address, *WITHOUT_RETRAINING, seed=1).succeed()
    await_consents(deployment, aggregator, "Withdrawn", "Granted")


@pytest.mark.parametrize("commit", [commit for commit in COMMITS if commit not in READ_EVERY_FORMAT], indirect=True)
def test_released_agent_rejects_newer_base_model_format_without_traceback(
    checkout: Path, release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    register_tiny_dinov2(monkeypatch)
    shared = tmp_path / "shared"
    shared.mkdir()
    for name in ("certs", "data"):
        (shared / name).symlink_to(release.deployment.shared / name)
    base = small_base(tmp_path / "initial", tuple(COLOURS))
    base = replace(base, recipe=replace(base.recipe, mode=Mode.LOW_RANK_HEAD)).with_weights(shared / "base", {})
    write_graph_cached(base, build_model(base))
    deployment = replace(release.deployment, shared=shared, folder=tmp_path)
    aggregator = deployment.start_aggregator(ROOT, baseModelRef=base.name)
    agent = deployment.run_hospital(checkout, "centre", aggregator.address, "agent", "--once")
    assert agent.wait() == 1
    names_version = any(
        re.search("re(fuse|ject)_newer", path.read_text()) for path in (checkout / "datavector").rglob("*.py")
    )
    refusal = r"base\.json (has the format 'datavector-base/10'|is altered or of another format)"
    assert re.search(r"needs DataVector 0\.16\.0 or newer" if names_version else refusal, agent.output), agent.output
    assert "Traceback" not in agent.output


def consents(deployment: Deployment) -> list[str]:
    """Return the consent of each of centre's vectors, as stored at the aggregator."""
    vectors = [resource["spec"] for resource in stored_resources(deployment) if resource["kind"] == "DataVector"]
    return [vector["consent"] for vector in vectors if vector["hospital"] == "centre"]


def await_consents(deployment: Deployment, aggregator: Aggregator, *expected: str) -> None:
    """Wait for the registry, which the reconciler updates after the receiver has answered the agent."""
    until(lambda: consents(deployment) == list(expected), f"the consents {expected}", process=aggregator.process)


def decline_withdrawal(config: Path) -> str:
    """Run `datavector withdraw` in a terminal, answer no at the prompt, and return the output."""
    controller, terminal = pty.openpty()
    os.write(controller, b"n\n")
    command = [sys.executable, "-m", "datavector", "withdraw", "--config", str(config)]
    process = subprocess.run(command, stdin=terminal, capture_output=True, text=True, env=ENVIRONMENT, check=True)
    os.close(controller)
    os.close(terminal)
    return process.stdout
