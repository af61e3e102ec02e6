"""Executes actions. This is the only place where a plan changes resources, files and jobs."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from aggregator.control.job_runner import JobRunner
from aggregator.control.planning.actions import (
    Action,
    CreateVersion,
    EraseBlob,
    EraseFeatureStatistics,
    EraseVersion,
    Fail,
    RecordEvaluations,
    RecordReleases,
    RunJob,
    SaveStatus,
    SaveUpdate,
    StopJob,
    WakeAt,
)
from aggregator.control.planning.anonymity_cohorts import revealed_hospitals
from aggregator.control.planning.versions import parse_evaluation
from aggregator.control.publishing import sign_release
from aggregator.control.registry import Registry
from aggregator.resources.common import Resource, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store
from aggregator.store.updates import UpdateRecords
from datavector.errors import ApiConflict
from datavector.pki.certificate import load_chain_and_key
from datavector.release.write import update_evaluation

logger = logging.getLogger(__name__)

EventSink = Callable[[Resource, str, str], None]
"""Receives an event: the resource, a CamelCase reason, and a message that may be empty."""

# Reasons of events in normal operation. Any other event, such as a quarantine, a failed job or a revocation, is logged
# as a warning.
ROUTINE_REASONS = frozenset(
    {"Created", "Pending", "Ready", "Superseded", "Replaced", "Withdrawn", "Erased", "Restoring"}
)


def log_event(resource: Resource, reason: str, message: str) -> None:
    """Log an event at the level that its reason implies."""
    level = logging.INFO if reason in ROUTINE_REASONS else logging.WARNING
    details = f" ({message})" if message else ""
    logger.log(level, "%s: %s%s", resource.name, reason, details)


def execute_action(action: Action, store: Store, registry: Registry, jobs: JobRunner, on_event: EventSink) -> None:
    """Execute one action, and pass the events that it causes to `on_event`.

    Raises:
        ApiConflict: The resource has changed since the plan was made.
    """
    match action:
        case CreateVersion(version):
            created = registry.add(version)
            if not created.status.conditions:
                registry.save(created.with_phase(created.status.phase, now=utc_now()))
            on_event(created, "Created", f"merging the vectors of {', '.join(version.hospitals)}")
        case SaveStatus(resource, is_silent):
            if isinstance(resource, ModelVersion):
                resource = _finalise_release(resource, store, registry)
                if resource.status.phase is Phase.READY:  # record it before clients can download it
                    _record_releases([resource], store)
            registry.save(resource)
            ready = resource.condition("Ready")
            is_noteworthy = ready.status == "False" or isinstance(resource, ModelVersion)
            if ready.reason and is_noteworthy and not is_silent:
                on_event(resource, ready.reason, ready.message)
        case SaveUpdate(policy, update):
            UpdateRecords(store, policy).save_update(update)
        case RecordReleases(versions):
            _record_releases(versions, store)
        case RecordEvaluations(name):
            version = _record_evaluations(_require_version(registry, name), store)
            registry.save(_finalise_release(version, store, registry))
        case RunJob(name):
            version = _require_version(registry, name)
            store.write_version(name, version.dump())
            jobs.start(version)
        case StopJob(name):
            jobs.stop(name)
        case EraseVersion(name):
            store.erase_version(name)
            logger.info("%s: its weights and release are erased%s", name, _phase_suffix(registry, name))
        case EraseFeatureStatistics(body):
            store.erase_visits(body)
            logger.info("visits/%s: the feature statistics are erased, as no version uses that backbone any more", body)
        case EraseBlob(vector):
            store.erase_blob(vector.spec.hospital, vector.spec.artifact.digest)
            registry.save(vector)
            on_event(vector, "Erased", "")
        case Fail(error):
            raise error
        case WakeAt():
            pass  # the reconciler does the waiting


def _phase_suffix(registry: Registry, name: str) -> str:
    """Format a version's phase and message as the suffix of a log line."""
    version = registry.by_name(ModelVersion).get(name)
    return f" ({version.status.phase.value}: {version.status.message})" if version else ""


def _record_releases(versions: Iterable[ModelVersion], store: Store) -> None:
    """Add versions to the store's release history, which is keyed by the digest of the backbone (`spec.backbone_id`).

    Warn once about each hospital whose vector can now be computed by comparing releases.
    """
    history = store.released_vectors()
    new_entries = {
        version.spec.backbone_id: version.added_vectors
        for version in versions
        if version.spec.backbone_id not in history
    }
    if not new_entries:
        return
    for body, added in new_entries.items():
        store.record_release(body, added)
    previously_revealed = revealed_hospitals([*history.values()])
    newly_revealed = revealed_hospitals([*history.values(), *new_entries.values()]) - previously_revealed
    if newly_revealed:
        logger.warning(
            "anyone who has all releases so far can compute the vectors of these hospitals: %s. This cannot be "
            "undone; docs/privacy.md explains what a vector reveals",
            ", ".join(sorted(newly_revealed)),
        )


def _finalise_release(version: ModelVersion, store: Store, registry: Registry) -> ModelVersion:
    """Write the policy's model card fields into a Ready version's release, and sign the release."""
    policy = registry.by_name(MergePolicy).get(version.spec.policy_ref)
    return sign_release(version, store, policy.spec.about.stated() if policy else None)


def _record_evaluations(version: ModelVersion, store: Store) -> ModelVersion:
    """Write all evaluation results so far into a version's release, and return the version with their scores."""
    if store.signing:  # fail early: a release that cannot be signed again must not be modified
        load_chain_and_key(store.signing.certificate, store.signing.key)
    evaluations = store.load_evaluations(version.name)
    if not evaluations:  # the files were damaged and have been removed
        return version
    # Feature statistics come from hospitals (`visits`) and from DP-only participants (`guests`).
    head_contributors = (visit.hospital for visit in (*version.spec.visits, *version.spec.guests))
    contributors = frozenset((*version.hospitals, *head_contributors))
    evaluation = update_evaluation(store.release(version.name), evaluations, contributors)
    return version.with_status(evaluation=parse_evaluation(evaluation))


def _require_version(registry: Registry, name: str) -> ModelVersion:
    """Return the current state of a version. Raise ApiConflict if it was deleted."""
    version = registry.by_name(ModelVersion).get(name)
    if version is None:
        raise ApiConflict(f"{ModelVersion.kind_name} {name}", "it was deleted")
    return version
