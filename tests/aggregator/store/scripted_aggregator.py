"""An aggregator whose reconciler, store and backups are real, and which a test takes through one event at a time.

It has no agents, and serves to interleave the writes of jobs and backups. `tests.histories` has the real agents.
"""

import copy
import hashlib
import itertools
import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any, NamedTuple
from unittest.mock import patch

import pytest

from aggregator.control.executor import execute_action
from aggregator.control.reconciler import Reconciler
from aggregator.control.registry import Registry
from aggregator.receiver.resource_view import ResourceView
from aggregator.receiver.uploads import parse_announcement
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion, newest_ready
from aggregator.store.backup import BackupRepository, restore, save
from aggregator.store.backup_layout import parse_backup_time, walk_store
from aggregator.store.backup_target import FolderTarget
from aggregator.store.deny_list import ParsedDenyList, sync_deny_list
from aggregator.store.files import Store
from aggregator.store.restore_hold import RestoreHold, mark_hospitals
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import UsageError
from datavector.release import MODEL_FILE
from datavector.release.checksums import compare_checksums
from datavector.utils.fs import sha256_file, write_json
from datavector.wire.v1.exchange_pb2 import SentVector, VectorInfo, WithdrawRequest
from tests.aggregator.registries.backends import Backend
from tests.aggregator.store.cheap_merge import SteppedJobs, join_tags, skip_rendering, tags_in
from tests.peers.serving import policy_for_base

HOSPITALS = ("north", "south", "west")
POLICY = "small"


class Killed(BaseException):
    """Simulates SIGKILL: bypasses handlers of `Exception`."""


class Overlap(NamedTuple):
    """An event during a backup: right after a file is listed, or else between its hashing and its upload."""

    event: str
    file_name: str
    while_listing: bool


class Loss(NamedTuple):
    """The loss of the volume's "contents" under a running operator, of the "volume", or of the whole "cluster"."""

    what: str
    backups_ago: int


@dataclass
class Expected:
    """What the test knows independently of the aggregator. Vectors are identified by their tags.

    Attributes:
        tags: The tag of every uploaded vector, by digest.
        withdrawn: The withdrawals that the aggregator has received, and has not lost with a volume or a cluster.
        backed_up: Those of them that a finished backup has seen.
        withdrawn_on_behalf: Never to be served again, even if lost: a denied hospital cannot repeat them.
        denied: The deny list in the chart's values.
    """

    tags: dict[str, bytes] = field(default_factory=dict)
    withdrawn: set[bytes] = field(default_factory=set)
    backed_up: set[bytes] = field(default_factory=set)
    withdrawn_on_behalf: set[bytes] = field(default_factory=set)
    denied: set[str] = field(default_factory=set)


class Aggregator:
    """An aggregator with one policy and a backup target, and everything that can happen to it."""

    def __init__(self, folder: Path, base: BaseModelFolder, backend: Backend, **spec: object) -> None:
        self.backend = backend
        self.base = base
        self.root = folder / "store"
        self.target = folder / "target"
        self.store = Store(self.root, read_only=True)
        trigger = {"quietPeriodSeconds": 0, "together": 1}
        spec = {"historyLimit": 2, "trigger": trigger, "about": {"purpose": "Tests."}, **spec}
        spec["generations"] = {"waitSeconds": 0, **spec.get("generations", {})}  # no agent answers here
        self.policy = policy_for_base(base, **spec)
        self.registry.add(self.policy)
        self.expected = Expected()
        self.jobs = SteppedJobs(self.root)
        self.restart_operator()

    @property
    def registry(self) -> Registry:
        return self.backend.registry

    @property
    def served(self) -> ModelVersion | None:
        """The version that clients get from the store."""
        return self.registry.by_name(ModelVersion).get((self.root / "releases" / POLICY).resolve().name)

    def copy(self, folder: Path) -> Aggregator:
        shutil.copytree(self.root.parent, folder, symlinks=True)
        other = Aggregator(folder, self.base, copy.deepcopy(self.backend))
        other.expected = copy.deepcopy(self.expected)
        for name in self.jobs.running():
            other.jobs.start(self.registry.by_name(ModelVersion)[name])
        return other

    # --- Hospitals

    def upload(self, hospital: str, *, retrained: bool = False, class_counts: tuple[int, ...] = ()) -> None:
        if hospital in self.expected.denied:
            return
        view = ResourceView(self.root)
        start = self._offered_version(view) if retrained else None
        sequence = len(self.expected.tags) + 1
        tag = f"<{hospital}-{sequence}>".encode()
        inherited = tags_in(self.store.start_weights(start.name)) if start else set()
        content = join_tags({tag, *inherited}).ljust(self.base.vector_layout.size)
        sha256 = hashlib.sha256(content).hexdigest()
        generation = start.spec.generation + 1 if start else 0
        info = VectorInfo(sha256=sha256, size=len(content), sequence=sequence, sample_count=10, generation=generation)
        info.class_counts.extend(class_counts)
        self.expected.tags[f"sha256:{sha256}"] = tag
        self.store.blob(hospital, sha256).parent.mkdir(exist_ok=True)
        self.store.blob(hospital, sha256).write_bytes(content)
        vector = parse_announcement(hospital, self.base, info, start)
        view.add(vector.with_status(stored_at=utc_now()))

    def evaluate(self, hospital: str) -> None:
        version = self._offered_version(ResourceView(self.root))
        if version is None or hospital in self.expected.denied:
            return
        evaluation = {"confusion": [[5, 0], [0, 5]], "bins": [[0, 0, 0]]}
        write_json(self.store.version(version.name) / "evaluations" / f"{hospital}.json", evaluation)

    def _to_messages(self, digests: Iterable[str]) -> list[SentVector]:
        return [SentVector(base_digest=self.base.digest, sha256=digest.removeprefix("sha256:")) for digest in digests]

    def withdraw(self, hospital: str) -> None:
        if hospital in self.expected.denied:
            return
        tags = {digest: tag for digest, tag in self.expected.tags.items() if hospital.encode() in tag}
        ResourceView(self.root).withdraw(hospital, WithdrawRequest(sent=self._to_messages(tags)))
        self.expected.withdrawn.update(tags.values())

    def withdraw_on_behalf(self, hospital: str) -> None:
        self.expected.denied.add(hospital)
        self._sync_deny_list()
        self.reconcile()
        for vector in self.registry.vectors():
            if vector.spec.hospital == hospital:
                self.registry.withdraw(vector)
        self.reconcile()
        tags = {tag for tag in self._withdrawn_in_registry() if hospital.encode() in tag}
        self.expected.withdrawn |= tags
        self.expected.withdrawn_on_behalf |= tags

    def _offered_version(self, view: ResourceView) -> ModelVersion | None:
        version = newest_ready(view.versions())
        if version is None or RestoreHold.read(self.store).awaited(version):
            return None
        return version if self.store.weights(version.name).is_file() else None

    # --- The operator

    def restart_operator(self) -> None:
        self.backend.refresh()
        self.reconciler = Reconciler(Store(self.root, read_only=True), self.registry, self.jobs)

    def reconcile(self) -> None:
        self.reconciler.reconcile()

    def finish_merge(self) -> None:
        self.jobs.finish()
        self.reconcile()

    def fail_merge(self) -> None:
        for name in self.jobs.running():
            self.jobs.stop(name)
            self.store.write_report(name, {"outliers": {}, "failure": "out of memory"})
        self.reconcile()

    def settle(self) -> None:
        """End any hold, and build all that is due."""
        self.end_hold()
        self.finish_merge()
        while self.jobs.running():
            self.finish_merge()

    def crash(self, after_actions: int) -> None:
        """Kill the operator in the middle of a round, and the jobs with it."""
        executed = itertools.count(1)

        def execute_then_die(*arguments: Any) -> None:
            execute_action(*arguments)
            if next(executed) == after_actions:
                raise Killed

        with patch("aggregator.control.reconciler.execute_action", execute_then_die), suppress(Killed):
            self.reconcile()
        for name in self.jobs.running():
            self.jobs.stop(name)
        self.restart_operator()

    # --- Backup and restore

    def back_up(self) -> None:
        withdrawn = set(self.expected.withdrawn)
        save(str(self.target), self.root, keep_days=30)
        self.expected.backed_up |= withdrawn
        blobs = list((self.target / "files").iterdir())
        assert all(sha256_file(blob) == blob.name for blob in blobs), "a blob does not match its digest"
        kept = [blob.read_bytes().strip() for blob in blobs if tags_in(blob) & withdrawn]
        assert not kept, "the target keeps withdrawn data"

    def back_up_during(self, overlap: Overlap) -> None:
        events = [overlap.event]
        put = FolderTarget.put

        def interrupt(path: str) -> None:
            if overlap.file_name in path and events:
                self._trigger_event(events.pop())

        def interrupted_walk(root: Path) -> Iterator[str]:
            for path in walk_store(root):
                yield path
                interrupt(path)

        def interrupted_put(target: FolderTarget, path: str, content: IO[bytes], size: int) -> None:
            interrupt(getattr(content, "name", path))
            put(target, path, content, size)

        walking = patch("aggregator.store.backup.walk_store", interrupted_walk)
        uploading = patch.object(FolderTarget, "put", interrupted_put)
        with walking if overlap.while_listing else uploading, suppress(Killed):
            self.back_up()

    def _trigger_event(self, event: str) -> None:
        match event:
            case "merge step":
                self.jobs.step()
            case "release":
                self.finish_merge()
            case "upload":
                self.upload("south", retrained=True)
            case "evaluation":
                self.evaluate("west")
                self.crash(after_actions=1)
            case "withdrawal":
                self.withdraw("west")
                self.reconcile()
            case "kill":
                raise Killed

    def lose_and_restore(self, loss: Loss) -> None:
        for name in self.jobs.running():
            self.jobs.stop(name)
        shutil.rmtree(self.root)
        if loss.what == "cluster":
            self.backend.reset()
            self.registry.add(self.policy)
        if loss.what == "contents":
            self.reconcile()
            assert not self._is_model_available(), "a model is available without a store"
        else:
            self.restart_operator()
        self.expected.withdrawn = self.expected.backed_up | self._withdrawn_in_registry()
        name = BackupRepository(str(self.target)).names()[-1 - loss.backups_ago :][0]
        try:
            restore(str(self.target), self.root, at=parse_backup_time(name), if_empty=True)
        except UsageError:  # each time works once, and the remedy is the newest backup
            restore(str(self.target), self.root, at=None, if_empty=True)
        mark_hospitals(self.store)
        self._sync_deny_list()
        self.reconcile()

    def end_hold(self) -> None:
        """Let every hospital that can connect answer."""
        for hospital in self.store.hospitals() - self.expected.denied:
            (self.root / "unconfirmed" / hospital).unlink(missing_ok=True)

    def _sync_deny_list(self) -> None:
        sync_deny_list(self.root, ParsedDenyList(frozenset(self.expected.denied)))

    # --- Invariants

    def check_settled(self) -> None:
        """Let everything finish, and check the invariants."""
        self.settle()
        (policy,) = self.registry.policies()
        assert policy.condition("Ready").status == "True", f"the policy is stopped: {policy.status.waiting_for}"
        link = self.root / "releases" / POLICY
        assert self._is_model_available() == link.is_symlink(), "the status and the link disagree"
        if link.is_symlink():
            assert link.readlink().name == policy.status.served_version, "the status and the link disagree"
            assert (link / MODEL_FILE).is_file(), "the served release does not exist"
            assert not compare_checksums(link), "the served release fails verification"
            assert self.store.weights(link.readlink().name).read_bytes().startswith(b"adapted head")
            assert not tags_in(link / MODEL_FILE) & self.expected.withdrawn_on_behalf, "a revoked model is served"
        files = [Path(folder, name) for folder, _, names in os.walk(self.root) for name in names]
        kept = [path for path in files if path.name != "reserve" and tags_in(path) & self.expected.withdrawn]
        assert not kept, "the store keeps withdrawn data"
        self.back_up()
        repository = BackupRepository(str(self.target))
        needed = {entry.sha256 for name in repository.names() for entry in repository.read(name).files.values()}
        assert needed <= {blob.name for blob in (self.target / "files").iterdir()}, "a backup lacks a blob"

    def _is_model_available(self) -> bool:
        return self.registry.policies()[0].condition("ModelAvailable").status == "True"

    def _withdrawn_in_registry(self) -> set[bytes]:
        digests = [vector.spec.artifact.digest for vector in self.registry.vectors() if not vector.has_consent]
        return {self.expected.tags[digest] for digest in digests}


def skip_slow_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = itertools.count()

    def backup_time() -> datetime:  # backups are named by the second
        return datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=next(seconds))

    skip_rendering(monkeypatch)
    monkeypatch.setattr("aggregator.store.backup.utc_now", backup_time)
    monkeypatch.setattr("aggregator.store.backup.ThreadPoolExecutor", lambda _: nullcontext(SimpleNamespace(map=map)))
    monkeypatch.setattr("aggregator.control.reconciler.ensure_reserve", lambda _: None)
    monkeypatch.setattr("os.fsync", lambda _: None)
