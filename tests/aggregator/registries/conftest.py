"""Fixtures: each kind of registry, and an aggregator on top of it."""

from contextlib import closing

import pytest

from aggregator.store.files import Store
from tests.aggregator.registries.backends import KubernetesBackend, MemoryBackend, SqliteBackend
from tests.aggregator.store.scripted_aggregator import Aggregator, skip_slow_parts
from tests.peers.serving import make_base


@pytest.fixture
def backend(request, tmp_path):
    if request.param == "kubernetes":
        request.getfixturevalue("crds")
        opened = KubernetesBackend(request.getfixturevalue("cluster"))
    else:
        opened = SqliteBackend(tmp_path / "resources") if request.param == "sqlite" else MemoryBackend()
    with closing(opened):
        opened.refresh()
        yield opened


@pytest.fixture(scope="session")
def retrainable_base(tmp_path_factory):
    return make_base(tmp_path_factory.mktemp("retrainable"), trained=("head", "mix"))


@pytest.fixture
def start_aggregator(retrainable_base, tmp_path, monkeypatch):
    """A factory, `start_aggregator(backend, *hospitals, **policy_spec)`. The hospitals' first merge is running."""
    skip_slow_parts(monkeypatch)

    def start(backend, *hospitals, **spec):
        aggregator = Aggregator(tmp_path / type(backend).__name__, retrainable_base, backend, **spec)
        Store(aggregator.root).import_base(retrainable_base.path)
        for hospital in hospitals:
            aggregator.upload(hospital)
        aggregator.reconcile()
        return aggregator

    return start


@pytest.fixture
def no_refused_writes(caplog):
    yield
    messages = [record.getMessage() for record in caplog.get_records("call")]
    assert [message for message in messages if "the API server rejects" in message] == []
