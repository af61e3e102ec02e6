"""Carries out single actions: the only place where a plan changes objects, files and jobs."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from aggregator.control.actions import (
    Action,
    CreateVersion,
    EraseBlob,
    EraseVersion,
    EraseVisits,
    Evaluate,
    Fail,
    Remember,
    RunJob,
    Save,
    StopJob,
    WakeAt,
)
from aggregator.control.anonymity_cohorts import given_away
from aggregator.control.job_runner import Jobs
from aggregator.control.policy_planner import evaluation_of
from aggregator.control.publishing import seal
from aggregator.control.registry import Registry
from aggregator.resources.common import Resource, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store
from datavector.errors import ApiConflict
from datavector.pki.certificate import load_pair
from datavector.release.write import renew_evaluation

log = logging.getLogger(__name__)

TellAbout = Callable[[Resource, str, str], None]  # an object, a reason as one word, and a message that may be empty


def log_event(resource: Resource, reason: str, message: str) -> None:
    """Logs a step that a person wants to see."""
    log.info("%s: %s%s", resource.name, reason, message and f" ({message})")


def carry_out(action: Action, store: Store, registry: Registry, jobs: Jobs, tell: TellAbout) -> None:
    """Carries out one action.

    Args:
        tell: called for every step that a person wants to see.
    Raises:
        ApiConflict: the object has changed since the plan was made.
    """
    match action:
        case CreateVersion(version):
            added = registry.add(version)
            if not added.status.conditions:
                registry.save(added.with_phase(added.status.phase, now=utc_now()))
            tell(added, "Created", f"merging the vectors of {', '.join(version.hospitals)}")
        case Save(resource, told):
            if isinstance(resource, ModelVersion):
                resource = _sealed(resource, store, registry)
                if resource.status.phase is Phase.READY:  # first, as it can be fetched from then on
                    _remember([resource], store)
            registry.save(resource)
            said = resource.condition("Ready")
            if said.reason and not told and (said.status == "False" or isinstance(resource, ModelVersion)):
                tell(resource, said.reason, said.message)
        case Remember(versions):
            _remember(versions, store)
        case Evaluate(name):
            registry.save(_sealed(_evaluated(_version(registry, name), store), store, registry))
        case RunJob(name):
            version = _version(registry, name)
            store.write_version(name, version.dump())
            jobs.start(version)
        case StopJob(name):
            jobs.stop(name)
        case EraseVersion(name):
            store.erase_version(name)
            log.info("%s: its weights and release are erased%s", name, _why_ended(registry, name))
        case EraseVisits(body):
            store.erase_visits(body)
            log.info("visits/%s: the feature statistics are erased, as all versions of that network have ended", body)
        case EraseBlob(vector):
            store.erase_blob(vector.spec.hospital, vector.spec.artifact.digest)
            registry.save(vector)
            tell(vector, "Erased", "")
        case Fail(error):
            raise error
        case WakeAt():
            pass  # the loop waits


def _why_ended(registry: Registry, name: str) -> str:
    """The phase and message of a version, as the end of a log line."""
    version = registry.by_name(ModelVersion).get(name)
    return f" ({version.status.phase.value}: {version.status.message})" if version else ""


def _remember(versions: Iterable[ModelVersion], store: Store) -> None:
    """Notes what versions have released. A store of older software learns once whom its releases have given away."""
    known = store.released()
    news = {version.spec.body: version.added for version in versions if version.spec.body not in known}
    for body, added in news.items():
        store.remember_release(body, added)
    if news and (names := sorted(given_away([*known.values(), *news.values()]) - given_away([*known.values()]))):
        log.warning(
            "whoever has all models that were released so far can compute what single hospitals sent: %s. That cannot "
            "be taken back; docs/privacy.md says what it tells",
            ", ".join(names),
        )


def _sealed(version: ModelVersion, store: Store, registry: Registry) -> ModelVersion:
    """A version whose release is signed, with what the policy says about the model."""
    policy = registry.by_name(MergePolicy).get(version.spec.policy_ref)
    return seal(version, store, policy.spec.about.stated() if policy else None)


def _evaluated(version: ModelVersion, store: Store) -> ModelVersion:
    """A version with hospitals' evaluations so far. Writes them into its release, too."""
    if store.signing:  # a release that cannot be signed again must stay as it is
        load_pair(store.signing.certificate, store.signing.key)
    if not (trials := store.trials(version.name)):  # they were damaged, and are gone
        return version
    sums = (each.hospital for each in (*version.spec.visits, *version.spec.guests))
    members = frozenset((*version.hospitals, *sums))
    found = renew_evaluation(store.release(version.name), trials, members)
    return version.with_status(evaluation=evaluation_of(found))


def _version(registry: Registry, name: str) -> ModelVersion:
    """The version as it is now."""
    if found := registry.by_name(ModelVersion).get(name):
        return found
    raise ApiConflict(f"{ModelVersion.kind_name} {name}", "it was deleted")
