"""`datavector status --wait` and `--json`, on the store of a real reconciler."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from aggregator.control.reconciler import Reconciler
from aggregator.embedded.main import open_registry
from aggregator.embedded.registry import REGISTRY_FILE
from aggregator.embedded.status import wait_for_update
from aggregator.receiver.resource_view import ResourceView
from aggregator.store.files import STORE_MARKER, Store
from aggregator.store.inbox import Inbox
from datavector.commands.main import command_line
from datavector.errors import DataVectorError, UsageError
from datavector.wire.v1.exchange_pb2 import WithdrawRequest
from tests.aggregator.samples import policy
from tests.datavector.artifacts.retired import retire
from tests.peers.serving import InProcessJobRunner, make_base, make_store, policy_for_base


class StillWaiting(Exception):
    pass


class Aggregator:
    """A store whose updates have one merge, and wait for nobody."""

    def __init__(self, store, registry, base, deliver, monkeypatch) -> None:
        self.root = store.root
        self.registry = registry
        self.reconcile = Reconciler(store, registry, InProcessJobRunner(store.root)).reconcile
        self._base = base
        self._deliver = lambda hospital, sequence: deliver(store, base, hospital, sequence=sequence)
        self._monkeypatch = monkeypatch
        self.configure()

    def configure(self, **spec: Any) -> None:
        self.registry.set_policies([policy_for_base(self._base, generations={"most": 0, "waitSeconds": 0}, **spec)])
        self.reconcile()

    def upload(self, *hospitals: str, sequence: int = 1) -> None:
        for hospital in hospitals:
            Inbox(self.root).add(self._deliver(hospital, sequence))

    def merge(self, *hospitals: str, sequence: int = 1) -> None:
        self.upload(*hospitals, sequence=sequence)
        self.reconcile()

    def wait(self, *events: Callable[[], object], after: int = 0) -> list[str]:
        """Wait, with one event in place of each pause. All must be needed. Return the printed sentences."""
        remaining = list(events)

        def pause(_: float) -> None:
            if not remaining:
                raise StillWaiting
            remaining.pop(0)()

        self._monkeypatch.setattr("aggregator.embedded.status.sleep", pause)
        sentences: list[str] = []
        wait_for_update(self.root, None, after, sentences.append)
        assert not remaining
        return sentences


@pytest.fixture
def aggregator(tmp_path, small_base, deliver, monkeypatch) -> Iterator[Aggregator]:
    store = make_store(tmp_path / "store", small_base)
    with closing(open_registry(store.root)) as registry:
        yield Aggregator(store, registry, small_base, deliver, monkeypatch)


def test_wait_lasts_from_before_the_first_upload_until_the_model_is_served(aggregator):
    sentences = aggregator.wait(lambda: aggregator.merge("north"), lambda: None, lambda: aggregator.merge("south"))
    assert sentences == [
        "small: Collecting: no vector yet; waiting for 2 hospitals",
        "small: Collecting: 1 of 2 have uploaded; waiting for 1 more hospital to join",
        f"small: {aggregator.registry.versions()[0].name} is served",
    ]


def test_ended_update_counts_unless_another_is_coming_or_asked_for(aggregator):
    aggregator.merge("north", "south")
    assert len(aggregator.wait()) == 1
    aggregator.wait(lambda: aggregator.merge("north", "south", sequence=2), after=1)
    aggregator.upload("north", "south", sequence=3)
    aggregator.wait(aggregator.reconcile)


def test_interim_model_does_not_end_the_wait(aggregator, small_base):
    aggregator.registry.set_policies([policy_for_base(small_base)])
    aggregator.merge("north", "south")
    assert aggregator.registry.policies()[0].status.served_version
    with pytest.raises(StillWaiting):
        aggregator.wait(lambda: None)


def test_wait_ends_although_the_next_update_has_begun_meanwhile(aggregator):
    aggregator.merge("north")
    aggregator.wait(lambda: (aggregator.merge("south"), aggregator.merge("west")))
    update = aggregator.registry.policies()[0].status.update
    assert (update.number, update.is_running) == (2, True)


def test_new_data_that_wait_for_the_interval_do_not_prolong_the_wait(aggregator):
    aggregator.configure(trigger={"quietPeriodSeconds": 0, "minIntervalSeconds": 86_400})
    aggregator.merge("north", "south")
    aggregator.merge("north", sequence=2)
    assert "new data wait until" in aggregator.wait()[0]


def test_model_that_has_just_been_revoked_does_not_end_the_wait(aggregator):
    aggregator.merge("north", "south")
    ResourceView(aggregator.root).withdraw("north", WithdrawRequest())
    with pytest.raises(StillWaiting):
        aggregator.wait(aggregator.reconcile)


def test_wait_fails_if_the_model_is_held_back(aggregator):
    aggregator.configure(gate={})
    with pytest.raises(DataVectorError, match="update 1 began") as caught:
        aggregator.wait(lambda: aggregator.merge("north", "south"))
    assert caught.value.exit_code == 1


def test_wait_fails_if_the_update_is_abandoned_while_its_interim_model_is_served(aggregator, small_base, tmp_path):
    aggregator.registry.set_policies([policy_for_base(small_base)])
    aggregator.merge("north")
    successor = make_base(tmp_path / "successor", elements=7)
    Store(aggregator.root).import_base(successor.path)

    def move():
        aggregator.registry.set_policies([policy_for_base(successor)])
        aggregator.reconcile()

    with pytest.raises(DataVectorError, match="its base model is no longer trained"):
        aggregator.wait(lambda: aggregator.merge("south"), move)


def test_wait_fails_without_the_base_model(aggregator):
    aggregator.merge("north", "south")
    aggregator.registry.set_policies([policy("small", base="misspelt")])
    aggregator.reconcile()
    with pytest.raises(DataVectorError, match="import its base model 'misspelt'"):
        aggregator.wait()


def test_wait_fails_for_a_retired_base_model(tmp_path: Path):
    store = make_store(tmp_path / "store", retire(make_base(tmp_path / "base")))
    with closing(open_registry(store.root)) as registry:
        Reconciler(store, registry, InProcessJobRunner(store.root)).reconcile()
    with pytest.raises(DataVectorError, match="base upgrade"):
        wait_for_update(store.root, None, 0, print)


def test_one_of_several_policies_must_be_named(aggregator):
    aggregator.merge("north", "south")
    aggregator.registry.set_policies([*aggregator.registry.policies(), policy("other")])
    wait_for_update(aggregator.root, "small", 0, print)
    for name in (None, "misspelt"):
        with pytest.raises(UsageError, match=r"other, small|small, other"):
            wait_for_update(aggregator.root, name, 0, print)


@pytest.mark.parametrize("in_cluster", [False, True])
def test_json_is_alone_on_standard_output(aggregator, in_cluster):
    aggregator.merge("north", "south")
    if in_cluster:
        (aggregator.root / REGISTRY_FILE).unlink()
    result = CliRunner().invoke(command_line(), ["status", "--store", str(aggregator.root), "--wait", "--json"])
    content = json.loads(result.stdout)
    (status,) = (resource["status"] for resource in content["policies"])
    assert (result.exit_code, status["update"]["outcome"], len(content["vectors"])) == (0, "Served", 2)
    assert status["servedVersion"] == content["versions"][0]["metadata"]["name"]


def test_store_of_an_older_version_is_refused_until_it_is_migrated(aggregator):
    (aggregator.root / STORE_MARKER).write_bytes(b"")
    with pytest.raises(UsageError, match="start the aggregator"):
        aggregator.wait()
