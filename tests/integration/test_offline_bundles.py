"""An air-gapped hospital takes part through offline bundles on removable media."""

import shutil

from aggregator.resources.update import StepName
from tests.integration.conftest import POLICY
from tests.integration.processes import Consortium


def test_offline_hospital_uploads_evaluates_fetches_and_withdraws_via_bundles(new_consortium: Consortium):
    consortium = new_consortium
    media = new_consortium.folder / "stick"
    media.mkdir()
    shutil.copy(consortium.certificates / "west.crt", media)
    aggregator = consortium.aggregator(POLICY)
    consortium.agent("north", aggregator.address, "--once").succeed()

    def relay() -> None:
        assert "carry to-west.letter back" in consortium.run("north", "relay", media).succeed()

    def run_west() -> str:
        return consortium.agent("west", "nobody.invalid:1", "--once", offline_dir=media).succeed()

    relay()
    assert "written into the bundle (sequence 1" in run_west()
    relay()
    model = aggregator.wait_for("Ready", "north", "west")
    aggregator.wait_for_step(StepName.EVALUATING)
    relay()
    assert f"evaluation of {model.name}: the report is in the bundle" in run_west()
    fetched = consortium.run("west", "release", "fetch", "--output", consortium.folder / "model").succeed()
    assert f"{consortium.folder / 'model'}: {model.name}" in fetched
    relay()
    aggregator.wait_for_evaluation(model.name, "west")
    assert "there is no new release to evaluate" in run_west()
    consortium.run(
        "west", "release", "fetch", "--output", consortium.folder / "model"
    ).succeed()  # its reports have changed

    withdrawal = consortium.run("west", "withdraw", "--yes")
    assert "the aggregator has NOT been told yet" in withdrawal.output
    assert aggregator.versions()[model.name].status.phase.value == "Ready"
    relay()
    assert f"revoked: {model.name}" in consortium.run("west", "withdraw", "--yes").succeed()
    assert aggregator.versions()[model.name].status.phase.value == "Revoked"
    ledger = consortium.run("west", "agent", "ledger").succeed().splitlines()
    assert [line.split()[2] for line in ledger if " vector " in line] == ["sending", "written", "sent"]


def test_offline_mode_rejects_long_running_commands_and_invalid_relay_use(new_consortium: Consortium):
    process = new_consortium.agent("west", "nobody.invalid:1", offline_dir=new_consortium.folder)
    assert process.wait() == 2
    assert "offline bundles are exchanged by hand, so with `offline_dir` the agent needs --once" in process.output
    watching = new_consortium.run("west", "release", "fetch", "--watch", "--output", new_consortium.folder / "model")
    assert "with `offline_dir` there is no --watch" in watching.output
    relayed = new_consortium.run("west", "relay", new_consortium.folder)
    assert "error: these are the settings of a hospital without a connection" in relayed.output
    new_consortium.config("north", "127.0.0.1:1")
    for folder, message in (
        (new_consortium.folder, "has no bundle"),
        (new_consortium.folder / "away", "is no folder; plug in"),
    ):
        assert f"{folder} {message}" in new_consortium.run("north", "relay", folder).output.replace("\n       ", "; ")
