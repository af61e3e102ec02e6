"""Parsing of policy files, and validation and serialisation of resources."""

import json
from datetime import timedelta
from pathlib import Path

import pytest

from aggregator.embedded.policy_file import load_policies
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase
from datavector.errors import ConfigError
from tests.aggregator.control.states import Planner
from tests.aggregator.samples import START, at, policy, vector, version

HEADER = "apiVersion: datavector.dev/v1alpha1\nkind: MergePolicy\nmetadata: {name: brain}\n"
MINIMAL = HEADER + "spec: {baseModelRef: lite0}\n"


def read(tmp_path: Path, text: str | bytes) -> tuple[MergePolicy, ...]:
    path = tmp_path / "policy.yaml"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return load_policies(path)


def test_minimal_policy_needs_only_base_model(tmp_path):
    (loaded,) = read(tmp_path, MINIMAL)
    spec = loaded.spec
    assert (loaded.name, spec.base_model_ref, spec.method.name) == ("brain", "lite0", "auto")
    assert (spec.trigger.min_hospitals, spec.trigger.quiet_period_seconds) == (2, 60)


def test_documented_example_policy_is_valid(tmp_path):
    text = (Path(__file__).parents[3] / "docs" / "coordinate-hospitals.md").read_text()
    (example,) = read(tmp_path, text.split("```yaml\n")[1].split("```")[0])
    example.spec.method.check()


def test_policy_file_may_hold_multiple_documents(tmp_path):
    other = MINIMAL.replace("brain", "lung")
    assert [merge_policy.name for merge_policy in read(tmp_path, f"---\n{MINIMAL}---\n{other}---\n")] == [
        "brain",
        "lung",
    ]


@pytest.mark.parametrize(
    ("spec", "expected_error"),
    [
        ("{baseModelRef: b, historyLimits: 3}", "spec.historyLimits is not a known field; did you mean historyLimit?"),
        (
            "{baseModelRef: b, job: {tolerations: [{operater: Exists}]}}",
            "spec.job.tolerations.0.operater is not a known field; did you mean operator?",
        ),
        ("{baseModelRef: b, method: {nam: sum}}", "spec.method.nam is not a known field; did you mean name?"),
        (
            "{baseModelRef: b, trigger: {minHospital: 3}}",
            "spec.trigger.minHospital is not a known field; did you mean minHospitals?",
        ),
        (
            "{baseModelRef: b, trigger: {min_hospitals: 3}}",
            "spec.trigger.min_hospitals is not a known field; did you mean minHospitals?",
        ),
        (
            "{baseModelRef: b, minHospitals: 3}",
            "spec.minHospitals is not a known field; did you mean spec.trigger.minHospitals?",
        ),
        (
            "{baseModelRef: b, trigger: {quietPeriodSeconds: 5, maxWaitSeconds: 4}}",
            "spec.trigger: maxWaitSeconds is shorter than quietPeriodSeconds",
        ),
        ("{baseModelRef: b, trigger: {minHospitals: 0}}", "spec.trigger.minHospitals: input should be greater"),
        ("{baseModelRef: b, trigger: {quietPeriodSeconds: 1e20}}", "spec.trigger.quietPeriodSeconds: input should be"),
        ("{baseModelRef: b, trigger: {quietPeriodSeconds: .nan}}", "finite"),
        ("{baseModelRef: b, method: {parameters: {scale: .inf}}}", "spec.method.parameters.scale: input should be a f"),
        ("{baseModelRef: b, historyLimit: none}", "spec.historyLimit: input should be a valid integer"),
        ("{baseModelRef: b, trigger: 3}", "spec.trigger: input should be a group of fields"),
        ("{}", "spec.baseModelRef: field required"),
        ("[1]", "spec: input should be a group of fields"),
    ],
)
def test_invalid_policy_error_names_file_and_field(tmp_path, spec, expected_error):
    with pytest.raises(ConfigError) as caught:
        read(tmp_path, f"{HEADER}spec: {spec}\n")
    assert expected_error in caught.value.message
    assert str(tmp_path / "policy.yaml") in caught.value.message


@pytest.mark.parametrize(
    "text",
    [
        "kind: Deployment",
        "just text",
        "- 1",
        MINIMAL.replace("v1alpha1", "v2"),
        MINIMAL.replace("name: brain", "name: Brain"),
        MINIMAL.replace("brain", "b" * 53),
        MINIMAL + "state: {}",
        MINIMAL + "1: 2",
        "a: [",
        "a: !!python/object:os.system {}",
        b"\xff\xfe\x00",
        "",
        f"{MINIMAL}---\n{MINIMAL}",
    ],
    ids=lambda text: repr(text)[:30],
)
def test_malformed_or_duplicate_policy_documents_are_rejected(tmp_path, text):
    with pytest.raises(ConfigError):
        read(tmp_path, text)


def test_missing_policy_file_is_named_in_error(tmp_path):
    with pytest.raises(ConfigError, match=r"absent\.yaml cannot be read"):
        load_policies(tmp_path / "absent.yaml")


# --- Objects


@pytest.mark.parametrize(
    "resource",
    [
        policy("p", history=2),
        vector("north", withdrawn=True),
        version(policy(), vector("north"), vector("south"), phase=Phase.READY),
        Planner.with_model().state.policy,
    ],
    ids=lambda resource: resource.kind_name,
)
def test_resource_round_trips_through_json(resource):
    dumped = resource.dump()
    assert dumped["kind"] == resource.kind_name
    assert type(resource).parse(json.loads(json.dumps(dumped))) == resource


def test_dumped_fields_are_camel_case():
    assert set(vector("north").dump()["spec"]) == {
        "hospital", "baseModelRef", "sequence", "artifact", "sampleCount", "classCounts", "consent", "accepted",
        "generation",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("part", "field", "value"),
    [
        ("spec", "hospital", "../etc"),
        ("spec", "hospital", "North"),
        ("spec", "sequence", 0),
        ("spec", "baseModelRef", "sha256:short"),
        ("spec", "consent", "Maybe"),
        ("metadata", "name", "a/b"),
        ("metadata", "name", "a\n"),
    ],
)
def test_invalid_vector_fields_fail_validation(part, field, value):
    content = vector("north").dump()
    content[part][field] = value
    with pytest.raises(ValueError, match="validation error"):
        DataVector.parse(content)


def test_resources_are_immutable():
    with pytest.raises(ValueError, match="frozen"):
        vector("north").spec.sequence = 2


def ready_condition(model_version: ModelVersion):
    return next(condition for condition in model_version.status.conditions if condition.type == "Ready")


def test_condition_transition_time_changes_only_with_status():
    pending = version(policy(), vector("north"), vector("south"))
    stuck = pending.with_message("NoNode", "no node takes it", now=at(10))
    ready = stuck.with_phase(Phase.READY, now=at(20))
    assert [ready_condition(stage).last_transition_time - START for stage in (pending, stuck, ready)] == [
        timedelta(), timedelta(), timedelta(seconds=20),
    ]  # fmt: skip


def test_version_reset_to_pending_is_not_ready():
    pending = version(policy(), vector("north"), vector("south"), phase=Phase.READY).with_phase(
        Phase.PENDING, now=at(5)
    )
    assert ready_condition(pending).status == "False"


def test_phase_change_resets_retry_state():
    failing = version(policy(), vector("north"), vector("south"), attempts=3, retry_at=at(9), message="disk full")
    status = failing.with_phase(Phase.READY, now=at(5)).status
    assert (status.attempts, status.retry_at, status.message) == (0, None, "")


def test_policy_file_with_a_repeated_key_is_refused(tmp_path):
    (tmp_path / "policy.yaml").write_text("kind: MergePolicy\nspec:\n  gate: {minHospitals: 3}\n  gate: {}\n")
    with pytest.raises(ConfigError, match="'gate' is in line 3 and again in line 4"):
        load_policies(tmp_path / "policy.yaml")
