"""Executes actions. This is the only place where a plan changes resources, files and jobs.

Called by `reconciler`, with the actions from `planning.planner`. `RunJob` starts `aggregator.job`, which builds a
release. Next, `publishing` signs the release when its version is saved as Ready, and links it for clients.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime

from aggregator.control.job_runner import JobRunner
from aggregator.control.planning.actions import (
    Action,
    CarryOutErasure,
    CreateVersion,
    DeleteBlob,
    DeleteVersionFiles,
    Fail,
    RecordEvaluations,
    RecordReleases,
    RunJob,
    SaveErasure,
    SaveStatus,
    SaveUpdate,
    StopJob,
    WakeAt,
)
from aggregator.control.publishing import finalise_release
from aggregator.control.registry import Registry
from aggregator.resources.common import Resource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.update import Outcome, UpdateStatus
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store
from aggregator.store.restore_hold import RestoreHold
from datavector.errors import ApiConflict

logger = logging.getLogger(__name__)

EventSink = Callable[[Resource, str, str], None]
"""Receives an event: the resource, a CamelCase reason, and a message that may be empty."""

# Reasons of events in normal operation. Any other event, such as a quarantine, a failed job or a revocation, is logged
# as a warning.
ROUTINE_REASONS = frozenset(
    {"Created", "Pending", "Ready", "Superseded", "Replaced", "Withdrawn", "Erased", "Restoring"}
    | {"UpdateStarted", "UpdateStep", "UpdateEnded"}
)


def log_event(resource: Resource, reason: str, message: str) -> None:
    """Log an event at the level that its reason implies."""
    level = logging.INFO if reason in ROUTINE_REASONS else logging.WARNING
    details = f" ({message})" if message else ""
    logger.log(level, "%s: %s%s", resource.name, reason, details)


def execute_action(
    action: Action, files: StoreFiles, registry: Registry, jobs: JobRunner, on_event: EventSink, now: datetime
) -> None:
    """Execute one action, and pass the events that it causes to `on_event`.

    Raises:
        ApiConflict: The resource has changed since the plan was made.
    """
    match action:
        case CreateVersion(version):
            created = registry.add(version)
            if not created.status.conditions:
                registry.save(created.with_phase(created.status.phase, now=now))
            on_event(created, "Created", f"merging the vectors of {', '.join(version.hospitals)}")
        case SaveStatus(resource, is_silent):
            if isinstance(resource, ModelVersion):
                resource = files.finalise_release(resource, _policy_of(resource, registry))
                if resource.status.phase is Phase.READY:  # record it before clients can download it
                    files.record_releases([resource])
            registry.save(resource)
            ready = resource.condition("Ready")
            is_noteworthy = ready.status == "False" or isinstance(resource, ModelVersion)
            if ready.reason and is_noteworthy and not is_silent:
                on_event(resource, ready.reason, ready.message)
        case SaveUpdate(policy, previous):
            registry.save(policy)
            for event in _update_events(previous, policy.status.update):
                on_event(policy, *event)
        case RecordReleases(versions):
            files.record_releases(versions)
        case RecordEvaluations(name):
            version = _require_version(registry, name)
            registry.save(files.record_evaluations(version, _policy_of(version, registry)))
        case RunJob(name):
            version = _require_version(registry, name)
            files.write_version(version)
            jobs.start(version)
        case StopJob(name):
            jobs.stop(name)
        case DeleteVersionFiles(name):
            files.delete_version(name, registry.by_name(ModelVersion).get(name))
        case DeleteBlob(vector):
            files.delete_vector(vector)
            registry.save(vector)
            on_event(vector, "Erased", "")
        case SaveErasure(erasure):
            erasure.save(files.store.root)
        case CarryOutErasure(erasure):
            erasure.carry_out(files.store.root, registry.versions(), now)
            logger.info("erasure %s of %s: its uploads are withdrawn", erasure.name, erasure.hospital)
        case Fail(error):
            raise error
        case WakeAt():
            pass  # the reconciler does the waiting


def _update_events(previous: UpdateStatus | None, update: UpdateStatus | None) -> Iterator[tuple[str, str]]:
    """Yield (reason, message) if an update has begun, reached another step, or ended."""
    if update is None:
        return
    if previous is None or previous.number != update.number:
        if previous and previous.is_running:
            yield "UpdateEnded", f"update {previous.number} is replaced by the next"
        yield "UpdateStarted", update.beginning
    elif (previous.step_started_at, previous.progress) == (update.step_started_at, update.progress):
        return
    end_reason = "UpdateFailed" if update.outcome is Outcome.FAILED else "UpdateEnded"
    yield "UpdateStep" if update.is_running else end_reason, f"update {update.number} {update.progress}"


def _policy_of(version: ModelVersion, registry: Registry) -> MergePolicy | None:
    return registry.by_name(MergePolicy).get(version.spec.policy_ref)


def _about(policy: MergePolicy | None) -> Mapping[str, str] | None:
    return policy.spec.about.stated() if policy else None


def _require_version(registry: Registry, name: str) -> ModelVersion:
    """Return the current state of a version. Raise ApiConflict if it was deleted."""
    version = registry.by_name(ModelVersion).get(name)
    if version is None:
        raise ApiConflict(f"{ModelVersion.kind_name} {name}", "it was deleted")
    return version


@dataclass(frozen=True)
class StoreFiles:
    """What actions do to the files of a store."""

    store: Store

    def write_version(self, version: ModelVersion) -> None:
        self.store.write_version(version.name, version.dump())

    def finalise_release(self, version: ModelVersion, policy: MergePolicy | None) -> ModelVersion:
        """Write the policy's model card fields into a Ready version's release, and sign the release."""
        return finalise_release(version, self.store, _about(policy))

    def record_releases(self, versions: Iterable[ModelVersion]) -> None:
        """Add versions to the store's record of all merges."""
        recorded = self.store.released_vectors()
        for version in versions:
            if version.spec.backbone_id not in recorded:
                self.store.record_release(version.spec.backbone_id, version.added_vectors)

    def record_evaluations(self, version: ModelVersion, policy: MergePolicy | None) -> ModelVersion:
        """Publish all evaluation results so far in a version's release, and return the version with their scores."""
        self.store.delete_withdrawn_evaluations(version.name)
        left_out = RestoreHold.read(self.store).left_out(version)
        stored = self.store.load_evaluations(version.name)
        evaluations = {hospital: results for hospital, results in stored.items() if hospital not in left_out}
        return finalise_release(version, self.store, _about(policy), evaluations)

    def delete_version(self, name: str, version: ModelVersion | None) -> None:
        self.store.delete_version(name)
        phase = f" ({version.status.phase.value}: {version.status.message})" if version else ""
        logger.info("%s: its weights and release are deleted%s", name, phase)

    def delete_vector(self, vector: DataVector) -> None:
        self.store.delete_blob(vector.spec.hospital, vector.spec.artifact.digest)
