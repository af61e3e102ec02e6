"""A merge job without arithmetic, which writes the real job's files in the same order, one step at a time.

Every vector holds a unique tag, such as `<north-1>`, and every file that is computed from others holds their tags. A
test can thus tell from a file's bytes which vectors it depends on, without asking the code under test.
"""

import json
import re
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from aggregator.control.job_runner import JobFailure
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from datavector.release import (
    CARD_FILE,
    CARD_ITEMS_FILE,
    DESCRIPTION_FILE,
    LABELS_FILE,
    MODEL_FILE,
    PROBES_FILE,
    REPORT_FILE,
    TRITON_CONFIG_FILE,
)
from datavector.release.checksums import write_checksums
from datavector.release.formats import RELEASE_FORMAT
from datavector.release.ood_threshold import Limits
from datavector.release.pooled_results import evaluate_reference_set
from datavector.utils.fs import atomic_write, write_json


def tags_in(*paths: Path) -> set[bytes]:
    return {tag for path in paths for tag in re.findall(rb"<[a-z]+-\d+>", path.read_bytes())}


def join_tags(tags: set[bytes]) -> bytes:
    return b"".join(sorted(tags))


def merge_steps(store: Store, name: str) -> Iterator[None]:
    """Build a version as `aggregator.job.build_version` does, and yield after each write."""
    if store.report(name) is not None:
        return
    store.remove_leftovers(name)
    spec = ModelVersion.parse(store.read_version(name)).spec
    inputs = [store.blob(entry.hospital, entry.digest) for entry in spec.inputs if not entry.is_inherited]
    if spec.start:
        inputs.append(store.start_weights(spec.start))
    tags = join_tags(tags_in(*inputs))
    for path, head in ((store.start_weights(name), b"shared head"), (store.weights(name), b"adapted head")):
        with atomic_write(path) as file:
            file.write(head + name.encode() + tags)
        yield
    yield from release_steps(store, name, name.encode() + tags)


def release_steps(
    store: Store, name: str, model: bytes, outliers: Mapping[str, str] = {}, ood_limits: Limits | None = None
) -> Iterator[None]:
    """Write a release whose model's file has these bytes, and then the job's report."""
    release = store.release(name)
    description = {"format": RELEASE_FORMAT, "version": name, "classes": ["a", "b"]}
    if ood_limits:
        description["oodLimits"] = ood_limits
    evaluation = evaluate_reference_set(None)
    if not release.exists():
        partial = release.with_name(f".{name}.partial")
        shutil.rmtree(partial, ignore_errors=True)
        (partial / MODEL_FILE).parent.mkdir(parents=True)
        (partial / MODEL_FILE).write_bytes(model)
        for file_name in (PROBES_FILE, LABELS_FILE, TRITON_CONFIG_FILE, CARD_FILE, CARD_ITEMS_FILE, REPORT_FILE):
            (partial / file_name).write_text(file_name)
        write_json(partial / DESCRIPTION_FILE, {**description, "evaluation": evaluation})
        write_checksums(partial)
        yield
        partial.rename(release)
    yield
    store.write_report(name, {"outliers": dict(outliers), "evaluation": evaluation, "weights_sha256": ""})


class SteppedJobs:
    """A `JobRunner` whose jobs advance only when `step` is called."""

    def __init__(self, root: Path) -> None:
        self._store = Store(root, read_only=True)
        self._jobs: dict[str, Iterator[None]] = {}
        self._failures: dict[str, JobFailure] = {}

    def step(self) -> None:
        for name, job in list(self._jobs.items()):
            try:
                next(job)
            except StopIteration:
                self.stop(name)
            except OSError as error:
                self.stop(name)
                self._failures[name] = JobFailure(str(error), is_transient=True, at=utc_now())

    def finish(self) -> None:
        while self._jobs:
            self.step()

    def running(self) -> frozenset[str]:
        return frozenset(self._jobs)

    def start(self, version: ModelVersion) -> None:
        self._failures.pop(version.name, None)
        self._jobs[version.name] = merge_steps(self._store, version.name)

    def stop(self, version: str) -> None:
        self._jobs.pop(version, None)

    def failures(self) -> Mapping[str, JobFailure]:
        return self._failures

    def stopping(self) -> tuple[()]:
        return ()

    def troubles(self) -> Mapping[str, tuple[str, str]]:
        return {}

    def next_check_time(self) -> None:
        return None


def skip_rendering(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fill a release's pages with its description as JSON. The real code still writes them, and their checksums."""

    monkeypatch.setattr("datavector.release.write.version", str)
    monkeypatch.setattr("datavector.release.write.card_items", dict)
    monkeypatch.setattr("datavector.release.write.model_card", json.dumps)
    monkeypatch.setattr("datavector.release.write.report_page", json.dumps)
