"""Resources as earlier releases wrote them, in a cluster or in a SQLite registry, keep their meaning."""

from dataclasses import replace
from typing import Any

import pytest
import yaml

from aggregator.control.planning.revocation import revoke_affected
from aggregator.control.planning.versions import plan_versions
from aggregator.embedded.policy_file import load_policies
from aggregator.resources.policy import MergePolicy, MethodChoice, PolicySpec
from aggregator.resources.stored import STORED_JOB_DEFAULT, decode
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase
from datavector.errors import ConfigError
from tests.aggregator.control.states import Planner, state_of
from tests.aggregator.samples import BASE, START, policy, vector

NORTH = vector("north")
SOUTH = vector("south")
RETIRED = replace(BASE, is_retired=True)
OLDER_POLICY = """
apiVersion: datavector.dev/v1alpha1
kind: MergePolicy
metadata: {name: brain}
spec:
  baseModelRef: efficientnet_lite0
  method: {name: auto, candidates: [{name: sum}, {name: ties, parameters: {scale: 2}}]}
  calibration: {mode: visit, quorum: 2}
  evaluation: {allowWorse: true}
  head: {mode: merged}
  export: {opset: 19}
  job: {parallelism: 4}
"""


def old_version(phase: str = "Ready", **status: Any) -> dict[str, Any]:
    """The version of NORTH and SOUTH as 609bb02 wrote it."""
    condition = {"reason": phase, "message": "", "lastTransitionTime": "2029-12-01T00:00:00Z"}
    return {
        "kind": "ModelVersion",
        "apiVersion": "datavector.dev/v1alpha1",
        "metadata": {"name": "brain-34b4d141f0"},
        "spec": {
            "policyRef": "brain",
            "baseModelRef": BASE.digest,
            "inputs": [
                {
                    "dataVector": data_vector.name,
                    "hospital": data_vector.spec.hospital,
                    "digest": data_vector.spec.artifact.digest,
                    "sampleCount": 15,
                }
                for data_vector in (NORTH, SOUTH)
            ],
            "inputsHash": "34b4d141f0" + "0" * 54,
            "method": {"name": "mean", "parameters": {}, "candidates": []},
            "calibration": {"mode": "visit", "visits": 1},
            "head": {"mode": "auto", "floor": 5, "strength": 5.0},
            "export": {"opset": 20},
        },
        "status": {
            "phase": phase,
            "message": "",
            "quorum": 2,
            "weightsSha256": "3" * 64,
            "calibration": {"mode": "visit", "hospitals": ["north", "south"], "images": 44, "note": ""},
            "head": {"kind": "closed-form", "hospitals": ["north", "south"], "images": 44, "note": ""},
            "evaluation": {"validated": True, "chosen": "mean", "reason": "", "hospitals": ["north", "south"]},
            "releaseSha256": "f" * 64,
            "readyAt": "2029-12-01T00:00:00Z",
            "conditions": [
                {"type": kind, "status": "True" if phase == "Ready" else "False", **condition}
                for kind in ("Merged", "Ready")
            ],
            **status,
        },
    }


def test_legacy_ready_version_stays_served():
    legacy = decode(ModelVersion, old_version())
    assert (legacy.status.phase, legacy.hospitals) == (Phase.READY, ("north", "south"))
    assert ModelVersion.parse(legacy.dump()) == legacy
    assert plan_versions(state_of(policy(), versions=(legacy,), base=RETIRED), START) == []
    assert legacy.is_served


def test_withdrawal_revokes_legacy_version():
    (revoked,) = revoke_affected({NORTH.spec.artifact.digest}, [decode(ModelVersion, old_version())], START)
    assert revoked.status.phase is Phase.REVOKED


@pytest.mark.parametrize("phase", ["Pending", "Measuring", "Calibrating", "Restoring", "Evaluating", "Releasing"])
def test_unfinished_legacy_version_is_superseded(phase):
    legacy = decode(ModelVersion, old_version(phase))
    (superseded,) = plan_versions(state_of(policy(), versions=(legacy,), base=RETIRED), START)
    assert (superseded.resource.name, superseded.resource.status.phase) == (legacy.name, Phase.SUPERSEDED)


def version_of_0_22(head: str, served: str) -> dict[str, Any]:
    """A Ready version with feature statistics, a guest, this kind of head, and this status of its Served condition."""
    content = old_version(head={"kind": head, "hospitals": {"north": 1.0}, "guests": {}}, evaluation=None)
    uploads = [{"hospital": name, "digest": "sha256:" + name[0] * 64} for name in ("east", "far")]
    content["spec"] |= {"body": "b" * 64, "visits": uploads[:1], "guests": [uploads[1] | {"held": True}]}
    condition = {"type": "Served", "status": served, "reason": "AtGate", "lastTransitionTime": START}
    content["status"]["conditions"].append(condition)
    return content


def test_former_guests_withdrawal_revokes_stored_version():
    stored = decode(ModelVersion, version_of_0_22("hospitals", "True"))
    (revoked,) = revoke_affected({"sha256:" + "f" * 64}, [decode(ModelVersion, stored.dump())], START)
    assert revoked.status.message == "an upload of far was withdrawn"


@pytest.mark.parametrize(
    ("head", "served", "is_last"), [("hospitals", "False", True), ("site", "True", True), ("site", "False", False)]
)
def test_stored_version_is_a_last_model_unless_it_was_held_back_for_a_final_head(head, served, is_last):
    stored = decode(ModelVersion, version_of_0_22(head, served))
    assert stored.status.is_last == is_last
    assert decode(ModelVersion, stored.dump()) == stored


@pytest.mark.parametrize(
    ("stored", "outcome"),
    [
        ({"step": "FinalHead", "reason": "LateWork", "awaitedHospitals": ["north"]}, "Abandoned"),
        ({"step": "Ended", "outcome": "TimedOut"}, "Abandoned"),
        ({"step": "Ended", "reason": "FirstModel", "outcome": "Served"}, "Served"),
    ],
)
def test_stored_update_has_ended_and_keeps_its_number(stored, outcome):
    update = {"number": 3, "startedAt": START, "stepStartedAt": START, "message": "old", **stored}
    content = policy().dump() | {"status": {"update": update, "alone": ["north"], "parted": []}}
    decoded = decode(MergePolicy, content).status.update
    assert (decoded.number, decoded.step, decoded.outcome, decoded.awaited_hospitals) == (3, "Ended", outcome, None)


def test_running_update_of_this_release_is_decoded_unchanged():
    planner = Planner()
    planner.upload("a")
    assert decode(MergePolicy, planner.state.policy.dump()) == planner.state.policy


def test_legacy_rejected_phase_parses_as_failed():
    assert decode(ModelVersion, old_version("Rejected")).status.phase is Phase.FAILED


def test_legacy_released_flag_lifts_quarantine():
    content = NORTH.dump()
    del content["spec"]["accepted"], content["spec"]["classCounts"]
    content["status"]["conditions"] = [
        {"type": "Quarantined", "status": "True", "reason": "OutOfLine", "message": "too long",
         "lastTransitionTime": "2029-12-01T00:00:00Z"}
    ]  # fmt: skip
    assert decode(DataVector, content).quarantine_reason == "too long"
    content["spec"]["released"] = True
    assert decode(DataVector, content).quarantine_reason == ""


def test_stored_policy_opens_without_its_ignored_fields():
    stored = decode(MergePolicy, yaml.safe_load(OLDER_POLICY))
    assert stored.spec == PolicySpec(base_model_ref="efficientnet_lite0")


def test_policy_file_with_ignored_fields_points_to_the_upgrade_table(tmp_path):
    (tmp_path / "policy.yaml").write_text(OLDER_POLICY)
    with pytest.raises(ConfigError, match=r"spec\.calibration is not a known field;.*upgrade table") as caught:
        load_policies(tmp_path / "policy.yaml")
    assert "remove" not in str(caught.value)


def test_job_resources_that_the_api_server_once_stored_as_its_default_are_unset():
    content = policy().dump()
    content["spec"]["job"]["resources"] = STORED_JOB_DEFAULT
    assert decode(MergePolicy, content).spec.job.resources is None


def test_auto_method_takes_no_parameters():
    with pytest.raises(ConfigError, match="name their method"):
        MethodChoice(parameters={"scale": 2}).check()
