"""Reconciliation with the real registry, the real store and real job processes."""

import asyncio
import contextlib
import logging
import os
import shutil
import signal
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from aggregator.control.executor import StoreFiles, execute_action, log_event
from aggregator.control.planning.actions import RunJob
from aggregator.control.planning.merges import new_version
from aggregator.control.reconciler import Reconciler
from aggregator.control.status.metrics import ReconcileMetrics
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.embedded.registry import SqliteRegistry
from aggregator.embedded.status import print_status
from aggregator.receiver.resource_view import ResourceView
from aggregator.resources.common import UNIX_EPOCH, utc_now
from aggregator.resources.version import Phase
from aggregator.store.files import ESSENTIAL_RELEASE_FILES, Store
from aggregator.store.inbox import View
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import ApiConflict, ApiRejected, DiskFull, ObjectMissing
from datavector.release.lineage import read_description
from datavector.release.verify import verify_release
from datavector.status.overview import OVERVIEW_FILE
from datavector.utils.disk_reserve import RESERVE_FILE
from datavector.utils.fs import sha256_file
from datavector.wire.v1.exchange_pb2 import WithdrawRequest
from tests.aggregator.reconciling import reconciling, wait_for_merge
from tests.aggregator.samples import policy, vector, version
from tests.integration.processes import children, command_line
from tests.peers.serving import InProcessJobRunner


@pytest.fixture
def store(tmp_path: Path, small_base: BaseModelFolder, large_base: BaseModelFolder) -> Store:
    new_store = Store(tmp_path / "store")
    for base in (small_base, large_base):
        new_store.import_base(base.path)
    return new_store


@pytest.fixture
def registry(store: Store) -> Iterator[SqliteRegistry]:
    with contextlib.closing(SqliteRegistry(store.root / "registry.sqlite")) as opened:
        yield opened


@pytest.fixture
def arrive(store, registry, deliver):
    """Add hospitals' vectors, as the receiver does: `arrive(base, "north", "south")`."""

    def add(base: BaseModelFolder, *hospitals: str, sequence: int = 1) -> None:
        for hospital in hospitals:
            registry.add(deliver(store, base, hospital, sequence=sequence))

    return add


@pytest.fixture
def error_logged() -> Iterator[asyncio.Event]:
    """Set once an error is logged."""
    event = asyncio.Event()
    handler = logging.Handler(logging.ERROR)
    handler.emit = lambda _: event.set()
    logging.getLogger("aggregator").addHandler(handler)
    yield event
    logging.getLogger("aggregator").removeHandler(handler)


async def test_uploads_are_merged_into_a_verified_release(store, registry, arrive, small_base):
    registry.set_policies([policy(base="small", quiet=0)])
    async with reconciling(store, registry) as running:
        await running.until(lambda: running.waiting == {"brain": "Collecting: no vector yet; waiting for 2 hospitals"})
        arrive(small_base, "north", "south")
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
        (version,) = running.in_phase(Phase.READY)
        assert running.waiting["brain"].startswith("Retraining: 0 of 2 have retrained; waiting for north, south")
        assert version.status.weights_sha256 == sha256_file(store.weights(version.name))
        assert verify_release(store.release(version.name)).ok
        assert read_description(store.release(version.name))["interim"]


def test_update_shows_in_status_log_and_metric(store, registry, arrive, small_base, caplog, capsys):
    caplog.set_level(logging.INFO, logger="aggregator")
    metrics = CollectorRegistry()
    gauge = ("datavector_update_step_since_timestamp_seconds", {"policy": "brain", "step": "Collecting"})
    reconciler = Reconciler(store, registry, InProcessJobRunner(store.root), metrics=ReconcileMetrics(metrics))
    registry.set_policies([policy(base="small", quiet=0, wait=0, generations=0)])
    arrive(small_base, "north")
    reconciler.reconcile()
    update = registry.policies()[0].status.update
    reconciler.reconcile()
    assert (update.number, update.reason, update.step, update.outcome) == (1, "FirstModel", "Collecting", None)
    assert metrics.get_sample_value(*gauge) == update.step_started_at.timestamp()
    assert View.read(store.root).policies[0].status.update == update
    print_status(store.root)
    assert update.message in " ".join(capsys.readouterr().out.split())

    arrive(small_base, "south")
    reconciler.reconcile()
    assert registry.policies()[0].status.update.outcome == "Served"
    assert metrics.get_sample_value(*gauge) is None
    events = [message.split()[1] for message in caplog.messages if message.startswith("brain: Update")]
    assert events == ["UpdateStarted", "UpdateStep", "UpdateStep", "UpdateEnded"]
    assert not read_description(store.release(registry.versions()[0].name))["interim"]


async def test_lost_files_are_detected_and_version_is_rebuilt_after_reupload(store, registry, arrive, small_base):
    registry.set_policies([policy(base="small", quiet=0)])
    arrive(small_base, "north", "south")
    async with reconciling(store, registry) as running:
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
    for folder in ("versions", "releases", "blobs"):
        shutil.rmtree(store.root / folder)
        (store.root / folder).mkdir()
    async with reconciling(store, registry) as running:
        await running.until(lambda: running.waiting.get("brain", "").startswith("Collecting: 0 of 2 have uploaded"))
        assert not running.in_phase(Phase.READY)
        reasons = {data_vector.condition("Ready").reason for data_vector in registry.vectors()}
        assert reasons == {"FileMissing"}
        arrive(small_base, "north", "south")
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
        assert verify_release(store.release(running.in_phase(Phase.READY)[0].name)).ok


def test_store_that_vanishes_during_a_round_is_reported_as_the_cause(store, registry, arrive, small_base):
    class UnmountingJobRunner(InProcessJobRunner):
        def start(self, *_):
            store.root.rename(store.root.with_name("aside"))
            raise FileNotFoundError(store.root)

    registry.set_policies([policy(base="small", quiet=0)])
    arrive(small_base, "north", "south")
    Reconciler(store, registry, UnmountingJobRunner(store.root)).reconcile()
    (stopped,) = registry.policies()
    assert stopped.condition("Ready").reason == "StoreMissing"
    assert stopped.condition("ModelAvailable").reason == "StoreMissing"


async def test_version_beyond_history_limit_is_erased_after_next_merge(store, registry, arrive, small_base):
    registry.set_policies([policy(base="small", quiet=0, history=1, together=1, wait=0, generations=0)])
    arrive(small_base, "north", "south")
    async with reconciling(store, registry) as running:
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
        (first,) = running.in_phase(Phase.READY)
        arrive(small_base, "north", sequence=2)
        await running.until(lambda: bool(running.in_phase(Phase.SUPERSEDED)))
        (second,) = running.in_phase(Phase.READY)
        assert second.name != first.name
        assert first.name not in store.versions()


async def test_merge_starts_by_itself_after_quiet_period(store, registry, arrive, small_base):
    registry.set_policies([policy(base="small", quiet=0.3)])
    arrive(small_base, "north", "south")
    last = max(vector.status.stored_at for vector in registry.vectors())
    async with reconciling(store, registry) as running:
        await running.until(lambda: bool(registry.versions()))
        assert (utc_now() - last).total_seconds() >= 0.3


async def test_withdrawal_during_merge_revokes_version_and_erases_its_files(store, registry, arrive, large_base):
    registry.set_policies([policy(base="large", quiet=0)])
    arrive(large_base, "north", "south")
    async with reconciling(store, registry) as running:
        await asyncio.to_thread(wait_for_merge, store)
        ResourceView(store.root).withdraw("north", WithdrawRequest())
        await running.until(lambda: running.waiting.get("brain", "").endswith("waiting for 1 more hospital to join"))
        await running.until(
            lambda: all(
                data_vector.status.erased_at for data_vector in registry.vectors() if not data_vector.has_consent
            )
        )
        (version,) = registry.versions()
        assert version.status.phase is Phase.REVOKED
        assert version.name not in store.versions()
    assert [path.parent.name for path in (store.root / "blobs").glob("*/*")] == ["south"]


async def test_withdrawal_on_full_disk_revokes_and_erases(tmp_path, small_disk, deliver, small_base):
    small_disk(tmp_path / "disk", 40)
    store = Store(tmp_path / "disk" / "store")
    store.import_base(small_base.path)
    with contextlib.closing(SqliteRegistry(store.root / "registry.sqlite")) as registry:
        registry.set_policies([policy(base="small", quiet=0)])
        for hospital in ("north", "south"):
            registry.add(deliver(store, small_base, hospital))
        async with reconciling(store, registry) as running:
            await running.until(lambda: bool(running.in_phase(Phase.READY)) and (store.root / RESERVE_FILE).exists())
            with contextlib.suppress(OSError), (tmp_path / "disk" / "filler").open("wb", buffering=0) as file:
                while file.write(bytes(4096)):
                    pass
            with pytest.raises(OSError, match="No space left"):
                (store.root / "more").write_bytes(bytes(4096))
            ResourceView(store.root).withdraw("north", WithdrawRequest())
            await running.until(lambda: bool(running.in_phase(Phase.REVOKED)))
            await running.until(
                lambda: all(
                    data_vector.status.erased_at for data_vector in registry.vectors() if not data_vector.has_consent
                )
            )
            assert not any(store.versions())
            Reconciler(store, registry, running.jobs).reconcile()
            assert (store.root / RESERVE_FILE).exists(), "for the next withdrawal"


async def test_job_stopped_before_its_process_starts_does_not_block_next_merge(store, registry, arrive, small_base):
    registry.set_policies([policy(base="small", quiet=0)])
    arrive(small_base, "north", "south", "east")
    async with reconciling(store, registry) as running:
        running.reconciler.reconcile()  # plans and starts, but no process can begin before the next await
        ResourceView(store.root).withdraw("east", WithdrawRequest())
        running.reconciler.reconcile()
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
        assert [data_vector.hospitals for data_vector in running.in_phase(Phase.READY)] == [("north", "south")]
        assert all(data_vector.status.erased_at for data_vector in registry.vectors() if not data_vector.has_consent)


async def test_job_failure_is_recorded_and_retried(store, registry, arrive, small_base):
    registry.set_policies([policy(base="small", quiet=0)])
    arrive(small_base, "north", "south")
    vector = registry.vectors()[0]
    blob = store.blob(vector.spec.hospital, vector.spec.artifact.digest)
    content = blob.read_bytes()
    blob.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    async with reconciling(store, registry) as running:
        await running.until(lambda: any(version.status.attempts for version in registry.versions()))
        (version,) = registry.versions()
        assert f"the stored vector {vector.name} is altered" in version.status.message
        blob.write_bytes(content)
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
    (version,) = registry.versions()
    assert (version.status.attempts, version.status.message) == (0, "")


async def test_filesystem_error_does_not_stop_reconciler(store, registry, arrive, small_base, error_logged):
    registry.set_policies([policy(base="small", quiet=0)])
    arrive(small_base, "north", "south")
    versions = store.root / "versions"
    versions.rmdir()
    versions.write_text("in the way")
    async with reconciling(store, registry) as running:
        await error_logged.wait()
        versions.unlink()
        await running.until(lambda: bool(running.in_phase(Phase.READY)))


async def test_job_that_cannot_start_is_not_retried_immediately(
    store, registry, arrive, small_base, monkeypatch, caplog, error_logged
):
    registry.set_policies([policy(base="small", quiet=0)])
    arrive(small_base, "north", "south")
    with monkeypatch.context() as patch:
        patch.setattr("sys.executable", str(store.root / "no-python"))
        async with reconciling(store, registry) as running:
            running.reconciler.wake()
            await error_logged.wait()
            for _ in range(20):
                running.reconciler.wake()
                await asyncio.sleep(0)
            assert caplog.text.count("could not be run") == 1
            ResourceView(store.root).withdraw("north", WithdrawRequest())
            await running.until(lambda: bool(running.in_phase(Phase.REVOKED)))
            await running.until(lambda: not any((store.root / "versions").iterdir()))


async def test_unexpected_exception_is_logged_and_does_not_stop_reconciler(
    store, registry, arrive, small_base, caplog, error_logged
):
    registry.set_policies([policy(base="small", quiet=0)])
    arrive(small_base, "north", "south")
    async with reconciling(store, registry) as running:
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
        (version,) = running.in_phase(Phase.READY)
        evaluations = store.version(version.name) / "evaluations"
        evaluations.mkdir()
        (evaluations / "north.json").write_text('{"no": "counts"}')
        running.reconciler.wake()
        await error_logged.wait()
        (fault,) = (record for record in caplog.records if record.levelno == logging.ERROR)
        assert "trying again" in fault.message
        assert fault.exc_info, "with its traceback"
        (evaluations / "north.json").unlink()
        running.waiting.clear()
        await running.until(lambda: bool(running.waiting))


async def test_policy_errors_do_not_block_withdrawal_and_policies_recover(
    store, registry, arrive, small_base, large_base, monkeypatch, error_logged
):
    registry.set_policies([policy("one", base="small", quiet=0, together=1)])
    arrive(small_base, "north", "south")
    async with reconciling(store, registry) as running:
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
        (version,) = running.in_phase(Phase.READY)

        def raise_disk_full(name, _):
            raise DiskFull(store.version(name))

        with monkeypatch.context() as patch:
            patch.setattr(store, "write_version", raise_disk_full)
            registry.set_policies(
                [policy("one", base="small", quiet=0, together=1), policy("other", base="large", quiet=0)]
            )
            arrive(small_base, "west")
            arrive(large_base, "north", "south")
            ResourceView(store.root).withdraw("south", WithdrawRequest(base_digest=small_base.digest))
            await running.until(lambda: error_logged.is_set() and version.name not in store.versions())
            waiting = running.waiting
        assert "stopped by an error: no space left" in waiting["one"]
        assert "stopped by an error: no space left" in waiting["other"]
        assert not [
            data_vector
            for data_vector in registry.vectors()
            if not data_vector.has_consent and not data_vector.status.erased_at
        ]
        await running.until(lambda: len(running.in_phase(Phase.READY)) == 2)


@pytest.mark.parametrize(
    "new_bases",
    [(), ("small",), ("large",), ("missing",)],
    ids=str,
)
async def test_withdrawal_revokes_after_policy_is_changed_or_deleted(store, registry, arrive, small_base, new_bases):
    registry.set_policies([policy(base="small", quiet=0)])
    arrive(small_base, "north", "south")
    async with reconciling(store, registry) as running:
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
        registry.set_policies([policy(base=base, quiet=0) for base in new_bases])
        (withdrawn, _) = registry.vectors()
        registry.withdraw(withdrawn)
        await running.until(lambda: bool(running.in_phase(Phase.REVOKED)))


async def test_killed_job_is_retried_without_counting_an_attempt(store, registry, arrive, large_base):
    registry.set_policies([policy(base="large", quiet=0)])
    arrive(large_base, "north", "south")
    async with reconciling(store, registry) as running:
        await asyncio.to_thread(wait_for_merge, store)
        (job,) = (pid for pid in children(os.getpid()) if "aggregator.job" in command_line(pid))
        os.kill(job, signal.SIGKILL)
        await running.until(lambda: any(version.status.message for version in registry.versions()))
    (version,) = registry.versions()
    assert (version.status.attempts, version.status.message) == (0, "the process was killed by signal 9")
    assert version.status.retry_at is not None


async def test_merge_interrupted_by_shutdown_completes_after_restart(store, registry, arrive, large_base):
    registry.set_policies([policy(base="large", quiet=0)])
    arrive(large_base, "north", "south", "east")
    async with reconciling(store, registry):
        await asyncio.to_thread(wait_for_merge, store)
    async with reconciling(store, registry) as running:
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
    (version,) = registry.versions()
    assert version.status.weights_sha256 == sha256_file(store.weights(version.name))


async def test_model_after_withdrawal_equals_model_built_without_the_hospital(
    tmp_path, store, registry, arrive, deliver, small_base
):
    registry.set_policies([policy(base="small", quiet=0, together=1)])
    arrive(small_base, "north", "south", "east")
    async with reconciling(store, registry) as running:
        await running.until(lambda: bool(running.in_phase(Phase.READY)))
        (first,) = running.in_phase(Phase.READY)
        ResourceView(store.root).withdraw("north", WithdrawRequest())
        assert [version.status.phase for version in ResourceView(store.root).versions()] == [Phase.REVOKED], "at once"
        await running.until(lambda: running.in_phase(Phase.READY) not in ([], [first]))
        (second,) = running.in_phase(Phase.READY)
        assert second.hospitals == ("east", "south")
        assert first.name not in store.versions()
    assert sorted(path.parent.name for path in (store.root / "blobs").glob("*/*")) == ["east", "south"]

    other = Store(tmp_path / "other")
    other.import_base(small_base.path)
    with contextlib.closing(SqliteRegistry(other.root / "registry.sqlite")) as other_registry:
        other_registry.set_policies([policy(base="small", quiet=0)])
        for hospital in ("east", "south"):
            other_registry.add(deliver(other, small_base, hospital))
        async with reconciling(other, other_registry) as running:
            await running.until(lambda: bool(running.in_phase(Phase.READY)))
    models = [(model_store.release(second.name) / "1/model.onnx").read_bytes() for model_store in (other, store)]
    assert models[0] == models[1]


def test_merges_that_the_store_has_not_recorded_are_recorded(store, registry):
    merge_policy = policy(quiet=0)
    three = [vector(name) for name in ("north", "south", "east")]
    registry.set_policies([merge_policy])
    for resource in (
        *three,
        version(merge_policy, *three[:2], phase=Phase.READY),
        version(merge_policy, *three, phase=Phase.READY),
    ):
        registry.add(resource)
    Reconciler(store, registry, SubprocessJobRunner(store.root)).reconcile()
    assert sorted(map(len, Store(store.root).released_vectors().values())) == [2, 3]


class RecordingRegistry(SqliteRegistry):
    """A registry that remembers which objects were added or saved, in order."""

    written: tuple[str, ...] = ()

    def save(self, resource):
        self.written += (resource.name,)
        super().save(resource)

    def add(self, resource):
        self.written += (resource.name,)
        return super().add(resource)


async def test_revocations_are_written_before_any_other_resource(store, tmp_path, deliver, small_base):
    merge_policy = policy(base="small", quiet=0, together=1)
    with contextlib.closing(RecordingRegistry(tmp_path / "objects.sqlite")) as registry:
        vectors = [deliver(store, small_base, name) for name in ("north", "south", "east")]
        revoked = [new_version(merge_policy, small_base, inputs) for inputs in (vectors, vectors[:2])]
        registry.set_policies([merge_policy])
        for data_vector in vectors:
            registry.add(data_vector)
        for model_version in revoked:
            registry.add(model_version)
        registry.withdraw(vectors[0])
        registry.written = ()
        jobs = SubprocessJobRunner(store.root)
        Reconciler(store, registry, jobs).reconcile()
        await jobs.close()
        assert set(registry.written[:2]) == {model_version.name for model_version in revoked}
        assert len(registry.written) > 2, "only then comes the next version"


# --- One object that cannot be written ------------------------------------------------------------------------


class RejectingRegistry(SqliteRegistry):
    """A registry that refuses to save objects of these names, as an API server may."""

    refused: frozenset[str] = frozenset()

    def save(self, resource):
        if resource.name in self.refused:
            raise ApiRejected(resource.name, "as the test says")
        super().save(resource)


@pytest.mark.parametrize("lost", [False, True], ids=["with its store", "without its store"])
@pytest.mark.parametrize("refused", [0, 1])
def test_failed_revocation_write_does_not_block_other_revocations(store, tmp_path, refused, lost):
    north, south, east, west = (vector(name, at=0) for name in ("north", "south", "east", "west"))
    policies = policy("one"), policy("two")
    versions = [version(policies[0], north, south), version(policies[1], east, west)]
    with contextlib.closing(RejectingRegistry(tmp_path / "objects.sqlite")) as registry:
        registry.set_policies(policies)
        for data_vector in (north, south, east, west):
            registry.add(data_vector)
        for model_version in versions:
            registry.add(model_version)
        registry.withdraw(north)
        registry.withdraw(east)
        if lost:
            (store.root / ".datavector-aggregator").unlink()
        registry.refused = frozenset({versions[refused].name})
        Reconciler(store, registry, SubprocessJobRunner(store.root)).reconcile()
        phases = {model_version.name: model_version.status.phase for model_version in registry.versions()}
        assert phases[versions[1 - refused].name] is Phase.REVOKED
        assert phases[versions[refused].name] is not Phase.REVOKED


class RegistryWithoutCrds(SqliteRegistry):
    """A registry that can refuse new objects, like a cluster without the CRDs."""

    crds_missing = False

    def add(self, resource):
        if self.crds_missing:
            raise ObjectMissing(resource.plural, resource.name, "404")
        return super().add(resource)


def test_unrestorable_resources_erase_nothing_and_withdrawal_still_applies(store, tmp_path, monkeypatch):
    merge_policy = policy()
    north = vector("north", at=0)
    south = vector("south", at=0)
    ready = version(merge_policy, north, south, phase=Phase.READY)
    for folder in (store.version(ready.name), store.release(ready.name)):
        folder.mkdir()
    for name in ESSENTIAL_RELEASE_FILES:
        file = store.release(ready.name) / name
        file.parent.mkdir(exist_ok=True)
        file.touch()
    monkeypatch.setattr("aggregator.control.publishing.finalise_release", lambda *_: None)  # the files are empty
    with contextlib.closing(RegistryWithoutCrds(tmp_path / "objects.sqlite")) as registry:
        registry.set_policies([merge_policy])
        objects = [registry.add(resource) for resource in (north, south, ready)]
        reconciler = Reconciler(store, registry, SubprocessJobRunner(store.root), orphan_grace_period=timedelta())
        reconciler.reconcile()
        link = store.root / "releases" / merge_policy.name
        assert link.is_symlink()
        for resource in objects:
            registry.remove(resource)
        registry.crds_missing = True
        reconciler.reconcile()
        (stored_policy,) = registry.policies()
        assert stored_policy.condition("Ready").reason == "ObjectsLost"
        assert link.is_symlink()
        ResourceView(store.root).withdraw("north", WithdrawRequest())
        reconciler.reconcile()
        assert not link.is_symlink()
        assert store.release(ready.name).is_dir()
        registry.crds_missing = False
        reconciler.reconcile()
        assert [data_vector.name for data_vector in registry.vectors()] == [north.name, south.name]
        assert [model_version.status.phase for model_version in registry.versions()] == [Phase.REVOKED]


def test_view_is_not_published_during_mass_deletion(store, tmp_path, deliver, small_base):
    vectors = [deliver(store, small_base, name) for name in ("north", "south", "east")]
    with contextlib.closing(SqliteRegistry(tmp_path / "objects.sqlite")) as registry:
        for data_vector in vectors:
            registry.add(data_vector)
        reconciler = Reconciler(
            store, registry, SubprocessJobRunner(store.root), deletion_quiet_period=timedelta(hours=1)
        )
        reconciler.publish()
        registry.remove(vectors[0])
        reconciler.publish()  # at the end of a round that began before the CRDs were deleted
        assert len(View.read(store.root).vectors) == 3
        for data_vector in vectors[1:]:
            registry.remove(data_vector)
        reconciler.deletion_quiet_period = timedelta()
        reconciler.reconcile()
        assert {data_vector.name for data_vector in registry.vectors()} == {data_vector.name for data_vector in vectors}


@pytest.mark.parametrize(("minutes", "waits"), [(19, False), (21, True)])
def test_store_idle_for_over_20_minutes_delays_merges(store, registry, minutes, waits):
    Reconciler(store, registry, SubprocessJobRunner(store.root)).publish()
    last_heartbeat = time.time() - 60 * minutes
    os.utime(store.root / OVERVIEW_FILE, (last_heartbeat, last_heartbeat))
    Reconciler(store, registry, SubprocessJobRunner(store.root))
    assert (store.recovered_at() > UNIX_EPOCH) is waits


def test_rejected_resource_does_not_block_restoring_others(store, tmp_path, deliver, small_base, caplog):
    vectors = [deliver(store, small_base, name) for name in ("north", "south", "east")]
    with contextlib.closing(RejectingRegistry(tmp_path / "objects.sqlite")) as registry:
        for data_vector in vectors:
            registry.add(data_vector)
        reconciler = Reconciler(store, registry, SubprocessJobRunner(store.root))
        reconciler.reconcile()
        for data_vector in vectors:
            registry.remove(data_vector)
        registry.refused = frozenset({vectors[0].name})
        reconciler.reconcile()
        assert {data_vector.name for data_vector in registry.vectors()} >= {
            data_vector.name for data_vector in vectors[1:]
        }
        assert "2 resources were lost, and have been restored" in caplog.text


def test_running_job_for_deleted_version_raises_conflict(store, tmp_path):
    with (
        contextlib.closing(SqliteRegistry(tmp_path / "objects.sqlite")) as registry,
        pytest.raises(ApiConflict, match="ModelVersion brain-1 has changed meanwhile"),
    ):
        execute_action(
            RunJob("brain-1"), StoreFiles(store), registry, SubprocessJobRunner(store.root), log_event, utc_now()
        )
