"""A write that a real API server rejects or alters shows in the status and the alert's metric, until it succeeds."""

from contextlib import closing, contextmanager
from datetime import timedelta

import pytest
import yaml
from prometheus_client import CollectorRegistry

from aggregator.control.status.metrics import ReconcileMetrics
from datavector.errors import ApiForbidden, ApiRejected, ApiUnavailable
from devcluster.local.control_plane import ControlPlane
from tests.aggregator.registries.backends import KUBERNETES, MemoryBackend
from tests.aggregator.samples import policy, vector
from tests.aggregator.store.scripted_aggregator import HOSPITALS, Loss
from tests.cluster.aggregation import assert_no_refused_write, manifest
from tests.cluster.fixtures import CRD_FOLDER, install_crds
from tests.tools.check_crds import VALIDATIONS_KEY, rule, write_once_rule

in_kubernetes = pytest.mark.parametrize("backend", [KUBERNETES], indirect=True)
SAMPLES = {"datavectors": vector("probe"), "mergepolicies": policy("probe")}


@pytest.fixture(scope="module")
def cluster(programs, tmp_path_factory):
    """A dedicated control plane, since these tests change its CRDs."""
    with closing(ControlPlane(tmp_path_factory.mktemp("own") / "control-plane", programs=programs)) as plane:
        yield plane


@pytest.fixture(scope="module")
def crds(cluster):
    return install_crds(cluster)


@contextmanager
def changed_crd(backend, plural, *, extra_rule=None, default=None):
    """Give a CRD a further rule, or a default as (section, field, value)."""
    space = backend.space
    original, changed = (yaml.safe_load((CRD_FOLDER / f"{plural}.yaml").read_text()) for _ in range(2))
    schema = changed["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    schema["properties"]["isChanged"] = {"type": "boolean", "default": True}
    if extra_rule:
        schema[VALIDATIONS_KEY].append(extra_rule)
    if default:
        section, field, value = default
        schema["properties"][section]["properties"][field]["default"] = value

    def install(crd):
        space.apply(crd)
        space.until(lambda: ("isChanged" in space.create(manifest(SAMPLES[plural]), dry_run=True)) == (crd is changed))
        backend.refresh()

    install(changed)
    try:
        yield
    finally:
        install(original)


def assert_reported(aggregator, reason, text):
    metrics = CollectorRegistry()
    aggregator.reconciler.metrics = ReconcileMetrics(metrics)
    for rounds in (1, 2):
        aggregator.reconcile()
        ready = aggregator.registry.policies()[0].condition("Ready")
        assert (ready.status, ready.reason) == ("False", reason)
        assert text in ready.message
        assert metrics.get_sample_value("datavector_reconcile_rounds_total", {"outcome": "faults"}) == rounds


@in_kubernetes
def test_restore_waits_for_crds_that_allow_it_and_enforces_withdrawals(backend, start_aggregator):
    aggregator = start_aggregator(backend, *HOSPITALS, generations={"most": 0})
    aggregator.settle()
    aggregator.back_up()
    aggregator.upload("north")
    aggregator.settle()
    with changed_crd(backend, "datavectors", extra_rule=write_once_rule("erasedAt", "the rule of 0.19.0")):
        aggregator.lose_and_restore(Loss("volume", backups_ago=0))
        aggregator.upload("east")
        aggregator.restart_operator()
        aggregator.settle()
        assert_reported(aggregator, "ObjectsLost", "the rule of 0.19.0")
        assert aggregator.served.hospitals == HOSPITALS
        aggregator.withdraw_on_behalf("west")
        assert aggregator.served is None
    aggregator.reconcile()
    aggregator.check_settled()
    assert aggregator.served.hospitals == ("east", "north", "south")


@in_kubernetes
@pytest.mark.parametrize(
    ("plural", "expression"),
    [
        ("datavectors", "self.spec.sequence < 4"),
        ("datavectors", "!self.?status.?erasedAt.hasValue()"),
        ("mergepolicies", "!self.?status.?servedVersion.hasValue()"),
    ],
    ids=["upload", "erasure", "policy"],
)
def test_rejected_write_is_reported_until_it_succeeds(backend, start_aggregator, plural, expression, caplog):
    aggregator = start_aggregator(backend, *HOSPITALS, generations={"most": 0})
    with changed_crd(backend, plural, extra_rule=rule(expression, "not here")):
        aggregator.upload("north")
        aggregator.settle()
        assert_reported(aggregator, "ApiRejected", "not here")
    aggregator.check_settled()
    with pytest.raises(AssertionError, match="not here"):
        assert_no_refused_write(caplog.text)


@in_kubernetes
def test_altered_status_is_reported_until_it_is_written_again(backend, start_aggregator):
    aggregator = start_aggregator(backend)
    with changed_crd(backend, "datavectors", default=("status", "mergedIn", ["other"])):
        aggregator.upload("north")
        assert_reported(aggregator, "ApiRejected", "other values for status.mergedIn")
        with pytest.raises(ApiRejected):
            backend.registry.check_altered_writes()
    backend.registry.check_altered_writes()
    assert backend.registry.vectors()[0].status.merged_in is None
    aggregator.check_settled()


@in_kubernetes
def test_altered_spec_is_reported_until_the_resource_is_deleted(backend, start_aggregator):
    aggregator = start_aggregator(backend)
    with changed_crd(backend, "datavectors", default=("spec", "topUpOf", 1)):
        aggregator.upload("north")
        assert_reported(aggregator, "ApiRejected", "other values for spec.topUpOf")
    backend.delete(*backend.registry.vectors())
    backend.refresh()
    aggregator.check_settled()


def test_refused_deletion_of_an_expired_resource_is_reported(start_aggregator, monkeypatch):
    def refuse(resource):
        raise ApiForbidden(f"DELETE {resource.name}", "not here")

    aggregator = start_aggregator(MemoryBackend(), "north")
    aggregator.withdraw("north")
    aggregator.settle()
    (deleted,) = aggregator.registry.vectors()
    aggregator.registry.save(deleted.with_status(erased_at=deleted.status.erased_at - timedelta(days=400)))
    aggregator.restart_operator()
    with monkeypatch.context() as patch:
        patch.setattr(aggregator.registry, "remove", refuse)
        assert_reported(aggregator, "ApiForbidden", "not here")
    aggregator.check_settled()
    assert aggregator.registry.vectors() == []


def test_upload_that_an_unreachable_webhook_blocks_is_reported(start_aggregator, monkeypatch):
    def fail(resource):
        raise ApiUnavailable("the server", "failed calling webhook")

    aggregator = start_aggregator(MemoryBackend())
    with monkeypatch.context() as patch:
        patch.setattr(aggregator.registry, "add", fail)
        aggregator.upload("north")
        assert_reported(aggregator, "ApiUnavailable", "webhook")
    aggregator.settle()
    assert [vector.spec.hospital for vector in aggregator.registry.vectors()] == ["north"]
