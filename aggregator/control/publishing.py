"""Publishes releases in the store: builds and signs their states, and links each policy's name to its served one.

The `executor` calls `finalise_release` when it saves a Ready version, and the `reconciler` calls `publish_releases` at
the end of each round. Next, a server's `datavector.apps.serving.release_watcher` sees the changed link and loads the
model. A server without access to the store first downloads the release from the receiver (`agent.releases.watch`).

Tests: tests/aggregator/embedded/test_reconciler.py, tests/aggregator/embedded/test_restore.py.
"""

import logging
from collections.abc import Collection, Mapping
from copy import deepcopy

from aggregator.control.planning.versions import parse_evaluation
from aggregator.resources.version import ModelVersion, Phase, served_by_policy
from aggregator.store.files import Store
from aggregator.store.fixed_thresholds import read_fixed_thresholds, save_fixed_thresholds, threshold_files
from aggregator.store.restore_hold import RestoreHold
from datavector.errors import DataVectorError, ReleaseError
from datavector.evaluation.patient_counts import PatientEvaluation
from datavector.release import SIGNATURE_FILE
from datavector.release.lineage import read_description
from datavector.release.ood_threshold import fix_threshold
from datavector.release.pooled_results import keep_thresholds
from datavector.release.schema import ReleaseInfo
from datavector.release.signature import write_signature
from datavector.release.states import delete_replaced_states, new_state, states_folder
from datavector.release.write import with_results, write_state
from datavector.utils.paths import is_file

logger = logging.getLogger(__name__)


def finalise_release(
    version: ModelVersion,
    store: Store,
    about: Mapping[str, str] | None = None,
    results: Mapping[str, PatientEvaluation] | None = None,
) -> ModelVersion:
    """Give a Ready version's release a new state, unless the newest one is up to date.

    Args:
        about: The model card fields from the policy; None keeps those that the release has.
        results: All evaluation results, by hospital; None keeps those that the release has.

    Returns:
        The version, with the scores of `results` and the digest of the release's immutable files.
    """
    if version.status.phase is not Phase.READY:
        return version
    stored = read_description(store.release(version.name))
    description = deepcopy(stored)
    if stored.get("interim", True) and (fixed := read_fixed_thresholds(store.root, version.name)):
        description["interim"] = False
        keep_thresholds(description["evaluation"], fixed)
        if results is None:  # those in the report must be measured at these thresholds
            loaded = store.load_evaluations(version.name)
            results = {name: loaded[name] for name in loaded if name in stored["evaluation"]["hospitals"]}
    if results is not None:
        original = (store.report(version.name) or {}).get("evaluation")
        contributors = frozenset(source.hospital for source in version.sources)
        description = with_results(description, results, contributors, original)
        version = version.with_status(evaluation=parse_evaluation(description["evaluation"]))
    if about is not None:
        description["about"] = dict(about)
    # The state that ends this mark fixes the model's decisions. A status from before a kill cannot bring it back.
    was_interim = description.get("interim", True)
    description["interim"] = was_interim and version.status.is_interim
    if was_interim and not description["interim"]:
        fix_threshold(description, version.hospitals)
    if not (description == stored and version.status.release_digest and _is_published(version, store)):
        version = version.with_status(release_digest=_publish_state(version, store, description))
    if description["evaluation"] and not description["interim"]:  # null in the oldest releases
        save_fixed_thresholds(store.root, version.name, description["evaluation"])
    return version


def _publish_state(version: ModelVersion, store: Store, description: ReleaseInfo) -> str:
    """Build a state, sign it if a key is configured, and return the digest of its immutable files.

    ReleaseError is raised if that digest is not the recorded one. An attacker with write access to the store therefore
    cannot get a different model signed.
    """
    home = store.release_home(version.name)
    with new_state(home) as state:
        files = write_state(state, store.release(version.name), description)
        if version.status.release_digest not in ("", files.immutable_digest):
            raise ReleaseError(
                f"{store.release(version.name)} was altered since it became Ready, and is not signed again",
                remedy="find out who can write to the store; do not use this release. If the disk is at fault, remove "
                f"the folders {home}, {states_folder(home)} and {store.version(version.name)}: all are rebuilt",
            )
        if store.signing:
            write_signature(state, files.digests, certificate=store.signing.certificate, key=store.signing.key)
    return files.immutable_digest


def publish_releases(versions: Collection[ModelVersion], store: Store, hold: RestoreHold) -> None:
    """Point the symlink `releases/<policy>` at each policy's served version, and remove it if there is none.

    A release first gets a new state if it lacks a signature, or comes from a backup or an older DataVector.
    A version that `hold` withholds gets no symlink.
    """
    complete = store.releases()
    for version in versions:
        is_released = version.status.phase is Phase.READY and version.name in complete
        if is_released and not _is_published(version, store):
            try:
                finalise_release(version, store)
            except (DataVectorError, OSError) as error:  # the symlinks must be set regardless
                logger.error("%s is not signed: %s", version.name, error)
    served = served_by_policy(versions)
    store.link_releases({policy: version.name for policy, version in served.items() if not hold.awaited(version)})
    for name in complete:
        delete_replaced_states(store.release_home(name))
    files = threshold_files(store.root)
    for version in versions:
        if version.status.phase is Phase.REVOKED and version.name in files:
            files[version.name].unlink()


def _is_published(version: ModelVersion, store: Store) -> bool:
    """Whether the newest state is one that `_publish_state` has built, and has a signature if a key is configured."""
    state = store.release(version.name)
    return state != store.release_home(version.name) and (store.signing is None or is_file(state / SIGNATURE_FILE))
