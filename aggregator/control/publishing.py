"""Publishes releases in the store: signs them, and links each policy's name to its served release.

A *version* is one merged model. The *store* is the folder that the aggregator's processes share. The *served* version
is the one that clients get.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from aggregator.resources.version import ModelVersion, Phase, served_by_policy
from aggregator.store.files import Store
from datavector.errors import DataVectorError, ReleaseError
from datavector.release import SIGNATURE_FILE
from datavector.release.signature import write_signature
from datavector.release.write import update_reports

logger = logging.getLogger(__name__)


def sign_release(version: ModelVersion, store: Store, about: Mapping[str, str] | None = None) -> ModelVersion:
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
    files = update_reports(folder, about)  # regenerate the reports, so that no tampered text gets signed
    if version.status.release_digest not in ("", files.immutable_digest):
        raise ReleaseError(
            f"{folder} was altered since it became Ready, and is not signed again",
            remedy="find out who can write to the store; do not use this release. If the disk is at fault, remove the "
            f"folders {folder} and {store.version(version.name)}: both are rebuilt",
        )
    if store.signing:
        write_signature(folder, files.digests, certificate=store.signing.certificate, key=store.signing.key)
    return version.with_status(release_digest=files.immutable_digest)


def publish_releases(versions: Collection[ModelVersion], store: Store) -> None:
    """Point the symlink `releases/<policy>` at each policy's served version, and remove it if there is none.

    Releases that were built before a signing key was configured are signed first. While serving is paused after a
    restore from a backup, all symlinks are removed.
    """
    for version in versions:
        is_unsigned = (
            version.status.phase is Phase.READY and not (store.release(version.name) / SIGNATURE_FILE).is_file()
        )
        if store.signing and is_unsigned:
            try:
                sign_release(version, store)
            except (DataVectorError, OSError) as error:  # the symlinks must be updated regardless
                logger.error("%s is not signed: %s", version.name, error)
    served = {} if store.is_on_hold() else served_by_policy(versions)
    store.link_releases({policy: version.name for policy, version in served.items()})
