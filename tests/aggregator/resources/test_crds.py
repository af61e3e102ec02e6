"""The CRDs that are generated from the Python types, and how a real API server applies them."""

import copy
import json
import uuid
from collections.abc import Iterator
from typing import Any, ClassVar, NamedTuple

import pytest
import yaml
from pydantic import Field, ValidationError

from aggregator.cluster.registry import KINDS
from aggregator.resources.base_model import BaseModelResource, BaseModelSpec
from aggregator.resources.common import Condition as StatusCondition
from aggregator.resources.common import FrozenModel, Metadata, Resource
from aggregator.resources.policy import PolicySpec, PolicyStatus
from aggregator.resources.stored import decode
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase
from devcluster.client import Cluster, KubectlFailed
from tests.aggregator.control.states import Planner
from tests.aggregator.samples import (
    BASE,
    START,
    evaluation,
    policy,
    vector,
    version,
)
from tests.cluster.aggregation import Namespace
from tests.cluster.kstatus import kstatus
from tests.tools import check_crds

Json = dict[str, Any]

REMOVED: Any = object()
LONGEST_POLICY_NAME = "a" * 52
DIGEST = "sha256:" + "0" * 64
CONDITION = {"type": "Ready", "status": "True", "reason": "Ready", "lastTransitionTime": "2030-01-01T00:00:00Z"}

NORTH = vector("north")
SOUTH = vector("south")
POLICY = policy()
OBSERVED_POLICY = POLICY.model_copy(update={"status": PolicyStatus(observed_generation=1)})
VERSION = version(POLICY, NORTH, SOUTH)
READY = VERSION.with_phase(Phase.READY, now=START, ready_at=START, evaluation=evaluation(north=False, west=True))
BASE_MODEL = BaseModelResource(
    metadata=Metadata(name="lite0"),
    spec=BaseModelSpec(
        architecture="efficientnet_lite0",
        classes=("nevus", "melanoma"),
        input_size=224,
        artifact_digest=BASE.digest,
    ),
)
EXAMPLES: dict[str, Resource] = {"base": BASE_MODEL, "vector": NORTH, "policy": OBSERVED_POLICY, "version": READY}


class Invalid(NamedTuple):
    """A change that makes a valid example invalid, and the expected error message."""

    example: str
    path: str
    value: Any
    error: str
    in_python: bool = True  # a policy file is refused for it as well


INVALID_OBJECTS = [
    Invalid("policy", "spec.trigger.minHospitals", 0, "minHospitals in body should be greater than or equal to 1"),
    Invalid("policy", "spec.trigger.minHospitals", "two", 'minHospitals in body must be of type integer: "string"'),
    Invalid("policy", "spec.trigger.quietPeriodSeconds", -1, "in body should be greater than or equal to 0"),
    Invalid("policy", "spec.trigger.quietPeriodSeconds", "60s", 'in body must be of type number: "string"'),
    Invalid("policy", "spec.trigger.quietPeriodSeconds", 7200, "maxWaitSeconds is shorter than quietPeriodSeconds"),
    Invalid("policy", "spec.trigger.maxWaitSeconds", 10**12, "in body should be less than or equal to 315360000"),
    Invalid("policy", "spec.trigger.minHospital", 3, 'unknown field "spec.trigger.minHospital"'),
    Invalid("policy", "spec.trigger.min_hospitals", 3, 'unknown field "spec.trigger.min_hospitals"'),
    Invalid("policy", "spec.historyLimit", 0, "spec.historyLimit in body should be greater than or equal to 1"),
    Invalid("policy", "spec.suspend", [], 'spec.suspend in body must be of type boolean: "array"'),
    Invalid("policy", "spec.baseModelRef", REMOVED, "spec.baseModelRef: Required value"),
    Invalid("policy", "spec.method.name", "sun", 'supported values: "dare", "geometric-median"', in_python=False),
    Invalid("policy", "spec.method.parameters", {"scale": "two"}, "scale in body must be of type number"),
    Invalid("policy", "spec.job.resources", {"requests": {"memory": "4GB"}}, "must be a quantity", in_python=False),
    Invalid("policy", "spec.job.resources", {"limits": {"memory": "-1Gi"}}, "must be a quantity", in_python=False),
    Invalid("policy", "spec.job.resources", {"limits": {"cpu": -1}}, "must be a quantity", in_python=False),
    Invalid("policy", "spec.job.resources", {"limits": {"cpu": True}}, "must be of type integer,string"),
    Invalid(
        "policy", "spec.job.resources", {"requests": {"memory": "5Gi"}, "limits": {"memory": "4Gi"}},
        "a request is larger than", in_python=False,
    ),
    Invalid(
        "policy", "spec.job.resources", {"requests": {"cpu": 2}, "limits": {"cpu": "1500m"}},
        "a request is larger than", in_python=False,
    ),
    Invalid("policy", "spec.job.tolerations", [{"value": "x"}], "without a key needs operator", in_python=False),
    Invalid(
        "policy", "spec.job.tolerations", [{"key": "gpu", "operator": "Exists", "value": "x"}],
        "operator: Exists takes no value", in_python=False,
    ),
    Invalid(
        "policy", "spec.job.tolerations", [{"key": "gpu", "effect": "NoSchedule", "tolerationSeconds": 3}],
        "tolerationSeconds needs effect: NoExecute", in_python=False,
    ),
    Invalid("policy", "spec.job.backoffLimit", 21, "spec.job.backoffLimit in body should be less than or equal to 20"),
    Invalid("policy", "spec.job.imagePullSecrets", ["My Secret"], "spec.job.imagePullSecrets[0] in body should match"),
    Invalid(
        "policy", "metadata.name", LONGEST_POLICY_NAME + "a", "metadata.name of a MergePolicy has at most 52 characters"
    ),
    Invalid("policy", "metadata.name", "Brain", "a lowercase RFC 1123 subdomain must consist of"),
    Invalid("vector", "spec.hospital", "North", "spec.hospital in body should match"),
    Invalid("vector", "spec.artifact.digest", "sha256:abc", "spec.artifact.digest in body should match"),
    Invalid("vector", "spec.artifact.size", 0, "spec.artifact.size in body should be greater than or equal to 1"),
    Invalid("vector", "spec.sampleCount", 0, "spec.sampleCount in body should be greater than or equal to 1"),
    Invalid("vector", "spec.classCounts", ["many"], 'spec.classCounts[0] in body must be of type integer: "string"'),
    Invalid("vector", "spec.sequence", 0, "spec.sequence in body should be greater than or equal to 1"),
    Invalid("vector", "spec.consent", "Maybe", 'supported values: "Granted", "Withdrawn"'),
    Invalid("version", "spec.inputs", [], "spec.inputs in body should have at least 1 items"),
    Invalid("version", "spec.inputs.1.dataVector", "north-1", "spec.inputs[1]: Duplicate value", in_python=False),
    Invalid("version", "spec.inputs.0.digest", DIGEST.upper(), "spec.inputs[0].digest in body should match"),
    Invalid("version", "spec.method", REMOVED, "spec.method: Required value"),
    Invalid("version", "spec.policyRef", "Brain", "spec.policyRef in body should match"),
    Invalid("base", "spec.classes", ["nevus"], "spec.classes in body should have at least 2 items"),
    Invalid("base", "spec.artifactDigest", DIGEST[7:], "spec.artifactDigest in body should match"),
    Invalid("base", "spec.layers", 3, 'unknown field "spec.layers"'),
]  # fmt: skip


class Patch(NamedTuple):
    """A forbidden merge patch of an existing object, and the expected error message."""

    resource_path: str
    patch: Json
    error: str
    part: str = ""


INVALID_PATCHES = [
    Patch("datavectors/north-1", {"spec": {"hospital": "south"}}, "hospital cannot change; a hospital that"),
    Patch("datavectors/north-1", {"spec": {"baseModelRef": DIGEST}}, "baseModelRef cannot change"),
    Patch("datavectors/north-1", {"spec": {"sequence": 2}}, "sequence cannot change"),
    Patch("datavectors/north-1", {"spec": {"artifact": {"digest": DIGEST}}}, "artifact cannot change"),
    Patch("datavectors/north-1", {"spec": {"sampleCount": 101}}, "sampleCount cannot change"),
    Patch("datavectors/north-1", {"spec": {"classCounts": [50, 49]}}, "classCounts cannot change"),
    Patch("datavectors/west-1", {"spec": {"consent": "Granted"}}, "consent that was withdrawn cannot be granted"),
    Patch("datavectors/west-1", {"spec": {"consent": None}}, "consent that was withdrawn cannot be granted"),
    Patch("datavectors/west-1", {"status": {"withdrawnAt": None}}, "withdrawnAt cannot change", "status"),
    Patch("datavectors/west-1", {"status": {"withdrawnAt": "2031-01-01T00:00:00Z"}}, "a withdrawal stays", "status"),
    Patch("datavectors/west-1", {"status": None}, "a withdrawal stays recorded", "status"),
    Patch("datavectors/north-1", {"status": {"storedAt": "yesterday"}}, "must be of type date-time", "status"),
    Patch("basemodels/lite0", {"spec": {"inputSize": 240}}, "BaseModel cannot change; create one under another"),
    Patch(f"modelversions/{VERSION.name}", {"spec": {"inputsHash": "0"}}, "ModelVersion cannot change; change its"),
    Patch(f"modelversions/{VERSION.name}", {"status": {"phase": "Done"}}, 'Unsupported value: "Done"', "status"),
    Patch("modelversions/revoked", {"status": {"phase": "Ready"}}, "a Revoked version stays Revoked", "status"),
    Patch("modelversions/revoked", {"status": None}, "a Revoked version stays Revoked", "status"),
    Patch("modelversions/revoked", {"status": {"conditions": [CONDITION, CONDITION]}}, "Duplicate value", "status"),
    Patch("mergepolicies/brain", {"status": {"conditions": [CONDITION | {"status": "Yes"}]}}, '"True"', "status"),
    Patch("mergepolicies/brain", {"spec": {"trigger": {"maxWaitSeconds": 5}}}, "maxWaitSeconds is shorter than"),
]  # fmt: skip


def changed(document: Json, path: str, value: Any) -> Json:
    """A copy of a document with one value replaced, added or removed; the path has dots, and numbers for items."""
    document = copy.deepcopy(document)
    *parents, last = path.split(".")
    node: Any = document
    for key in parents:
        node = node[int(key)] if isinstance(node, list) else node[key]
    if value is REMOVED:
        del node[last]
    else:
        node[last] = value
    return document


def fields(schema: Json, path: str = "") -> Iterator[tuple[str, Json]]:
    """Every field below a schema, with its path."""
    for name, field in schema.get("properties", {}).items():
        yield f"{path}.{name}", field
        yield from fields(field.get("items", field), f"{path}.{name}")


def kind_of(document: Json) -> type[Resource]:
    return next(kind for kind in KINDS if kind.kind_name == document["kind"])


def parse(document: Json) -> Resource:
    """Parse an API response into a resource, dropping the metadata that the Python types lack."""
    known = {field.alias for field in Metadata.model_fields.values()}
    metadata = {name: value for name, value in document["metadata"].items() if name in known}
    return kind_of(document).parse({**document, "metadata": metadata})


# --- Without a cluster ----------------------------------------------------------------------------------------


def test_crds_chart_requires_kubernetes_1_32():
    chart = yaml.safe_load((check_crds.CRD_FOLDER.parent / "Chart.yaml").read_text())
    assert (chart["name"], chart["kubeVersion"]) == ("datavector-crds", ">=1.32.0-0")


@pytest.mark.parametrize("text", check_crds.render_files().values(), ids=check_crds.render_files())
def test_crd_files_are_plain_yaml_with_helm_keep_policy(text):
    assert "{{" not in text
    assert yaml.safe_load(text)["metadata"]["annotations"] == {"helm.sh/resource-policy": "keep"}


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.kind_name)
def test_every_crd_field_has_a_description(kind):
    schema = check_crds.schema(kind)
    del schema["properties"]["metadata"]
    assert schema["description"]
    assert [path for path, field in fields(schema) if not field.get("description")] == []


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.kind_name)
def test_status_fields_have_no_defaults(kind):
    status = check_crds.schema(kind)["properties"]["status"]
    assert [path for path, field in fields(status) if "default" in field] == []


class Ratio(FrozenModel):
    above_zero: float = Field(gt=0, description="A number.")


class RatioResource(Resource):
    """A resource with an exclusive bound."""

    kind_name: ClassVar[str] = "Measured"
    plural: ClassVar[str] = "measured"
    spec: Ratio
    status: Ratio | None = None


class Even(FrozenModel):
    number: int = Field(multiple_of=2)


class UntranslatableResource(Resource):
    """A resource with a constraint that the CRD generator does not translate."""

    spec: Even
    status: Even | None = None


def test_exclusive_bound_becomes_minimum_with_exclusive_flag():
    bound = check_crds.schema(RatioResource)["properties"]["spec"]["properties"]["aboveZero"]
    assert bound == {"description": "A number.", "type": "number", "minimum": 0, "exclusiveMinimum": True}


def test_untranslatable_constraint_raises():
    with pytest.raises(ValueError, match="Number has multipleOf, which is not translated"):
        check_crds.schema(UntranslatableResource)


@pytest.mark.parametrize("case", INVALID_OBJECTS, ids=lambda case: f"{case.example}-{case.path}")
def test_python_validation_matches_crd_validation_except_cluster_only_rules(case: Invalid):
    document = changed(EXAMPLES[case.example].dump(), case.path, case.value)
    try:
        kind_of(document).parse(document)
    except ValidationError:
        assert case.in_python
    else:
        assert not case.in_python


# --- With a cluster -------------------------------------------------------------------------------------------


class CrdNamespace(Namespace):
    """A namespace of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster, f"crds-{uuid.uuid4().hex[:8]}")
        cluster.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.name}})

    def add(self, resource: Resource) -> Json:
        """Creates an object, then writes its status, as the aggregator does."""
        document = resource.dump()
        self.create(document)
        return self.patch(f"{resource.plural}/{resource.name}", {"status": document.get("status", {})}, part="status")


@pytest.fixture
def empty_space(cluster: Cluster, crds: tuple[str, ...]) -> Iterator[CrdNamespace]:
    """An empty namespace."""
    empty_space = CrdNamespace(cluster)
    yield empty_space
    cluster.delete(f"namespaces/{empty_space.name}", wait=False)


@pytest.fixture(scope="module")
def populated_space(cluster: Cluster, crds: tuple[str, ...]) -> Iterator[CrdNamespace]:
    """A namespace with one object of each kind, a withdrawn vector, and a revoked version; tests leave it as it is."""
    space = CrdNamespace(cluster)
    for resource in sample_resources():
        space.add(resource)
    yield space
    cluster.delete(f"namespaces/{space.name}", wait=False)


def sample_resources() -> tuple[Resource, ...]:
    """Objects of a collaboration in which west has withdrawn its vector."""
    stored = StatusCondition(type="Ready", status="True", reason="Stored", last_transition_time=START)
    available = StatusCondition(type="Available", status="True", reason="Stored", last_transition_time=START)
    west = vector("west", withdrawn=True)
    west = with_status(west, erased_at=START, conditions=(stored,))
    revoked = version(POLICY, NORTH, SOUTH, vector("west")).with_phase(
        Phase.REVOKED, now=START, message="it contains west-1, which was withdrawn"
    )
    granted = (
        with_status(data_vector, merged_in=(READY.name,), conditions=(stored,)) for data_vector in (NORTH, SOUTH)
    )
    return (
        with_status(BASE_MODEL, conditions=(available,)),
        *granted,
        west,
        with_status(POLICY, latest_version=READY.name, waiting_for="new vectors"),
        READY,
        revoked.model_copy(update={"metadata": Metadata(name="revoked")}),
    )


def with_status(resource: Any, **changes: Any) -> Any:
    return resource.model_copy(update={"status": resource.status.model_copy(update=changes)})


def test_crds_are_established_with_names_accepted(cluster: Cluster, crds: tuple[str, ...]):
    names = [f"{kind.plural}.datavector.dev" for kind in KINDS]
    installed = cluster.get("customresourcedefinitions", *names)["items"]
    for crd in installed:
        conditions = {condition["type"]: condition["status"] for condition in crd["status"]["conditions"]}
        assert conditions == {"Established": "True", "NamesAccepted": "True"}
    assert len(installed) == 4


def test_crds_fixture_installs_every_kind(crds: tuple[str, ...]):
    assert [name.partition("/")[2] for name in crds] == [f"{kind.plural}.datavector.dev" for kind in KINDS]


@pytest.mark.parametrize("resource", EXAMPLES.values(), ids=EXAMPLES)
def test_resources_round_trip_through_api_server(empty_space: CrdNamespace, resource: Resource):
    document = empty_space.add(resource)
    parsed = parse(document)
    assert (parsed.spec, parsed.status) == (resource.spec, resource.status)  # type: ignore[attr-defined]
    assert parsed.metadata.uid
    assert parsed.metadata.generation == 1


def test_api_server_fills_in_policy_defaults(empty_space: CrdNamespace):
    minimal = {
        "apiVersion": "datavector.dev/v1alpha1",
        "kind": "MergePolicy",
        "metadata": {"name": LONGEST_POLICY_NAME},
        "spec": {"baseModelRef": "lite0"},
    }
    created = empty_space.create(minimal)["spec"]
    assert created == PolicySpec(base_model_ref="lite0").model_dump(mode="json", by_alias=True, exclude_none=True)


def test_job_resource_quantity_may_be_a_number(empty_space: CrdNamespace):
    resources = {"requests": {"cpu": 2}, "limits": {"cpu": "2500m"}}
    created = empty_space.create(changed(POLICY.dump(), "spec.job.resources", resources))
    assert parse(created).spec.job.resources.requests == {"cpu": "2"}


def test_released_of_a_stored_vector_is_kept_and_cannot_be_set_anew(empty_space: CrdNamespace):
    stored = empty_space.create(changed(vector("north").dump(), "spec.released", True))
    assert decode(DataVector, stored).spec.accepted
    other = empty_space.create(vector("south").dump())
    with pytest.raises(KubectlFailed, match="set accepted instead"):
        empty_space.patch(f"datavectors/{other['metadata']['name']}", {"spec": {"released": True}})
    withdrawn = empty_space.patch(f"datavectors/{stored['metadata']['name']}", {"spec": {"consent": "Withdrawn"}})
    assert withdrawn["spec"]["released"]


def test_stored_version_keeps_its_guests_and_the_kind_of_its_head(empty_space: CrdNamespace):
    guests = [{"hospital": "far", "digest": "sha256:" + "f" * 64}]
    empty_space.create(changed(VERSION.dump(), "spec.guests", guests))
    status = {"status": {"head": {"kind": "hospitals"}}}
    stored = decode(ModelVersion, empty_space.patch(f"modelversions/{VERSION.name}", status, part="status"))
    assert (stored.status.is_last, stored.sources[-1].hospital) == (True, "far")


def test_record_of_a_running_update_round_trips_through_api_server(empty_space: CrdNamespace):
    planner = Planner(expectedMembers=[*"abc"])
    planner.report("c", retraining_refusal="training.retrain")
    planner.upload("abc")
    observed = planner.state.policy.with_status(observed_generation=1)
    assert parse(empty_space.add(observed)).status == observed.status


@pytest.mark.parametrize("part", ["method", "trigger", "job"])
def test_empty_policy_section_gets_defaults(empty_space: CrdNamespace, part: str):
    document = changed(POLICY.dump(), f"spec.{part}", {})
    created = empty_space.create(document)
    assert parse(created) is not None
    assert created["spec"][part] == kind_of(document).parse(document).dump()["spec"][part]


@pytest.mark.parametrize("case", INVALID_OBJECTS, ids=lambda case: f"{case.example}-{case.path}")
def test_invalid_object_is_rejected_with_clear_message(populated_space: CrdNamespace, case: Invalid):
    document = changed(EXAMPLES[case.example].dump(), case.path, case.value)
    if not case.path.startswith("metadata"):
        document["metadata"]["name"] += "-wrong"
    with pytest.raises(KubectlFailed) as refused:
        populated_space.create(document, dry_run=True)
    assert case.error in str(refused.value)


@pytest.mark.parametrize(
    "case", INVALID_PATCHES, ids=lambda case: f"{case.resource_path}-{json.dumps(case.patch)[:50]}"
)
def test_forbidden_patch_is_rejected_with_clear_message(populated_space: CrdNamespace, case: Patch):
    with pytest.raises(KubectlFailed) as refused:
        populated_space.patch(case.resource_path, case.patch, part=case.part, dry_run=True)
    assert case.error in str(refused.value)


@pytest.mark.parametrize(
    ("resource_path", "patch", "part"),
    [
        ("datavectors/north-1", {"spec": {"consent": "Withdrawn"}}, ""),
        ("datavectors/north-1", {"status": {"withdrawnAt": "2031-01-01T00:00:00Z"}}, "status"),
        ("datavectors/west-1", {"status": {"mergedIn": []}}, "status"),
        ("mergepolicies/brain", {"spec": {"trigger": {"minHospitals": 3}, "suspend": True}}, ""),
        ("mergepolicies/brain", {"metadata": {"labels": {"team": "imaging"}}}, ""),
        ("modelversions/revoked", {"status": {"message": "other words"}}, "status"),
    ],
)
def test_allowed_patch_is_accepted(populated_space: CrdNamespace, resource_path: str, patch: Json, part: str):
    populated_space.patch(resource_path, patch, part=part, dry_run=True)


def test_status_is_dropped_on_create(empty_space: CrdNamespace):
    created = empty_space.create(version(POLICY, NORTH, SOUTH, phase=Phase.READY).dump())
    assert "status" not in created


def test_kubectl_explain_shows_field_descriptions(cluster: Cluster, crds: tuple[str, ...]):
    text = " ".join(cluster.kubectl("explain", "mergepolicy.spec.trigger").split())
    assert "When uploads are merged into a new version." in text
    assert "the first merge begins once no upload has arrived for this long." in text


def test_kubectl_get_shows_printer_columns(populated_space: CrdNamespace):
    _, vectors, policies, versions = populated_space.kubectl("get", "dvall").strip().split("\n\n")
    rows = [line.split() for line in vectors.splitlines()]
    assert rows[0] == ["NAME", "HOSPITAL", "SEQUENCE", "IMAGES", "CONSENT", "READY", "MERGED-IN", "AGE"]
    assert rows[1][1:6] == ["north", "1", "100", "Granted", "True"]
    assert VERSION.name in rows[1][6]
    assert rows[3][1:6] == ["west", "1", "100", "Withdrawn", "True"]
    assert (
        " ".join(policies.splitlines()[0].split())
        == "NAME BASE METHOD MIN-HOSPITALS READY LATEST UPDATE WAITING-FOR AGE"
    )
    assert "new vectors" in policies
    assert versions.splitlines()[0].split() == ["NAME", "POLICY", "PHASE", "READY", "AGE"]
    assert versions.splitlines()[1].split()[1:4] == ["brain", "Ready", "True"]


def test_kubectl_get_wide_shows_extra_columns(populated_space: CrdNamespace):
    assert "ERASED" in populated_space.kubectl("get", "datavectors", "--output=wide")
    assert "SUSPENDED" in populated_space.kubectl("get", "mergepolicies", "--output=wide")
    versions = populated_space.kubectl("get", "modelversions", "--output=wide")
    assert "it contains west-1, which was withdrawn" in versions
    assert versions.splitlines()[1].split()[4:7] == ["0", "false", "0.85"]
    assert BASE.digest in populated_space.kubectl("get", "basemodels", "--output=wide")


@pytest.mark.parametrize("name", ["datavectors", "datavector", "dvec"])
def test_deleting_all_datavectors_deletes_no_other_kind(populated_space: CrdNamespace, name: str):
    deleted = populated_space.kubectl("delete", name, "--all", "--dry-run=server", "--output=name")
    assert deleted.split() == [f"datavector.datavector.dev/{hospital}-1" for hospital in ("north", "south", "west")]


def test_singular_name_datavector_resolves_to_the_kind(populated_space: CrdNamespace):
    populated_space.kubectl("patch", "datavector", "north-1", "--type=merge", "--patch={}", "--dry-run=server")


def test_dvall_category_lists_all_kinds(populated_space: CrdNamespace):
    names = populated_space.kubectl("get", "dvall", "--output=name")
    assert {name.partition(".")[0] for name in names.split()} == {kind.kind_name.lower() for kind in KINDS}


def test_unobserved_policy_has_kstatus_in_progress(empty_space: CrdNamespace):
    empty_space.create(POLICY.dump())
    created = empty_space.get(f"mergepolicies/{POLICY.name}")
    assert (created["status"], kstatus(created)) == ({"observedGeneration": -1}, "InProgress")


def test_kubectl_wait_returns_once_version_is_ready(empty_space: CrdNamespace):
    empty_space.add(VERSION)
    with pytest.raises(KubectlFailed, match="timed out"):
        empty_space.kubectl("wait", "--for=condition=Ready", f"modelversions/{VERSION.name}", "--timeout=1s")
    status = VERSION.with_phase(Phase.READY, now=START).dump()["status"]
    empty_space.patch(f"modelversions/{VERSION.name}", {"status": status}, part="status")
    empty_space.kubectl("wait", "--for=condition=Ready", f"modelversions/{VERSION.name}", "--timeout=15m")


@pytest.mark.parametrize(
    ("kind", "selector", "names"),
    [
        ("datavectors", "spec.hospital=north", {"north-1"}),
        ("datavectors", "spec.consent=Withdrawn", {"west-1"}),
        ("datavectors", f"spec.baseModelRef={BASE.digest}", {"north-1", "south-1", "west-1"}),
        ("mergepolicies", f"spec.baseModelRef={BASE.digest}", {"brain"}),
        ("modelversions", "status.phase=Revoked", {"revoked"}),
        ("modelversions", "spec.policyRef=brain,status.phase!=Revoked", {VERSION.name}),
    ],
)
def test_field_selectors_find_objects(populated_space: CrdNamespace, kind: str, selector: str, names: set[str]):
    selected = populated_space.get(kind, f"--field-selector={selector}")
    assert {item["metadata"]["name"] for item in selected["items"]} == names
