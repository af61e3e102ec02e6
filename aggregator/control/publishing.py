"""Releases as clients find them in the store: signed, and the served one of each policy under the policy's name."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from aggregator.resources.version import ModelVersion, Phase, served_by_policy
from aggregator.store.files import Store
from datavector.errors import DataVectorError, ReleaseError
from datavector.release import SIGNATURE
from datavector.release.signature import write_signature
from datavector.release.write import renew_pages

log = logging.getLogger(__name__)


def seal(version: ModelVersion, store: Store, about: Mapping[str, str] | None = None) -> ModelVersion:
    """Signs the release of a Ready version, if there is a key, and notes the digest of what must never change in it.

    A release is not signed again if this digest has changed since the version became Ready. So nobody who can write to
    the store gets another model signed later, with the next evaluation.

    Args:
        about: what people say of the model; None if that is not known, and then the release keeps what it has.
    """
    if version.status.phase is not Phase.READY:
        return version
    folder = store.release(version.name)
    files = renew_pages(folder, about)  # so that nobody's words but ours are signed
    if version.status.release_digest not in ("", files.lasting):
        raise ReleaseError(
            f"{folder} was altered since it became Ready, and is not signed again",
            remedy="find out who can write to the store; do not use this release. If the disk is at fault, remove the "
            f"folders {folder} and {store.version(version.name)}: both are made again",
        )
    if store.signing:
        write_signature(folder, files.digests, certificate=store.signing.certificate, key=store.signing.key)
    return version.with_status(release_digest=files.lasting)


def show(versions: Collection[ModelVersion], store: Store) -> None:
    """Makes `releases/<policy>` lead to the served version of each policy. Without one there is no such link.

    Releases that were made before there was a key are signed now.
    """
    for version in versions:
        unsigned = version.status.phase is Phase.READY and not (store.release(version.name) / SIGNATURE).is_file()
        if store.signing and unsigned:
            try:
                seal(version, store)
            except (DataVectorError, OSError) as error:  # the links matter more
                log.error("%s is not signed: %s", version.name, error)
    served = {} if store.is_on_hold() else served_by_policy(versions)
    store.name_releases({policy: version.name for policy, version in served.items()})
