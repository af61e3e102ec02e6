"""Publishes releases in the store: signs them, and links each policy's name to its served release.

The `executor` calls `finalise_release` when it saves a Ready version, and the `reconciler` calls `publish_releases` at
the end of each round. Next, a server's `datavector.apps.serving.release_watcher` sees the changed link and loads the
model. A server without access to the store first downloads the release from the receiver (`agent.releases.watch`).

Tests: tests/aggregator/embedded/test_reconciler.py, tests/aggregator/embedded/test_restore.py.
"""

import json
import logging
from base64 import b64decode
from collections.abc import Collection, Mapping
from pathlib import Path

from aggregator.resources.version import ModelVersion, Phase, served_by_policy
from aggregator.store.files import Store
from aggregator.store.restore_hold import RestoreHold
from datavector.errors import DataVectorError, ReleaseError
from datavector.release import CHECKSUMS_FILE, SIGNATURE_FILE
from datavector.release.checksums import read_checksums
from datavector.release.signature import write_signature
from datavector.release.write import MUTABLE_FILES, update_reports
from datavector.utils.fs import sha256_file

logger = logging.getLogger(__name__)


def finalise_release(version: ModelVersion, store: Store, about: Mapping[str, str] | None = None) -> ModelVersion:
    """Regenerate the reports in a Ready version's release, and sign the release if a key is configured.

    The returned version records the digest of the release's immutable files. A release is signed again after each
    evaluation, but only if that digest is unchanged; otherwise ReleaseError is raised. An attacker with write access
    to the store therefore cannot get a different model signed. A version that is not Ready is returned unchanged.

    Args:
        about: The model card fields from the policy; None keeps those that the release has.
    """
    if version.status.phase is not Phase.READY:
        return version
    folder = store.release(version.name)
    files = update_reports(folder, about, is_interim=version.status.is_interim)  # so that no tampered text gets signed
    if version.status.release_digest not in ("", files.immutable_digest):
        raise ReleaseError(
            f"{folder} was altered since it became Ready, and is not signed again",
            remedy="find out who can write to the store; do not use this release. If the disk is at fault, remove the "
            f"folders {folder} and {store.version(version.name)}: both are rebuilt",
        )
    if store.signing:
        write_signature(folder, files.digests, certificate=store.signing.certificate, key=store.signing.key)
    return version.with_status(release_digest=files.immutable_digest)


def publish_releases(versions: Collection[ModelVersion], store: Store, hold: RestoreHold) -> None:
    """Point the symlink `releases/<policy>` at each policy's served version, and remove it if there is none.

    Releases that were built before a signing key was configured are signed first, and so are those that a backup or a
    snapshot caught while being rewritten. A version that `hold` withholds gets no symlink.
    """
    complete = store.releases()
    for version in versions:
        is_released = version.status.phase is Phase.READY and version.name in complete
        if is_released and not _is_finalised(store.release(version.name), signed=store.signing is not None):
            try:
                finalise_release(version, store)
            except (DataVectorError, OSError) as error:  # the symlinks must be set regardless
                logger.error("%s is not signed: %s", version.name, error)
    served = served_by_policy(versions)
    store.link_releases({policy: version.name for policy, version in served.items() if not hold.awaited(version)})


def _is_finalised(release: Path, *, signed: bool) -> bool:
    """Whether a release's pages match its checksums and, if `signed`, its signature is of these checksums."""
    try:
        checksums = read_checksums(release)
        if any(sha256_file(release / name) != checksums[name] for name in MUTABLE_FILES & checksums.keys()):
            return False
        if not signed:
            return True
        statement = b64decode(json.loads((release / SIGNATURE_FILE).read_bytes())["dsseEnvelope"]["payload"])
    except ReleaseError, OSError, ValueError, KeyError, TypeError:
        return False
    return checksums[CHECKSUMS_FILE].encode() in statement
