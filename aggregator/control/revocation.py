"""Withdrawals: what hospitals take back, and versions that are Revoked for it."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import datetime

from aggregator.resources.vector import Consent, DataVector
from aggregator.resources.version import ModelVersion, Phase, VersionGuest, VersionInput


def taken_back(vector: DataVector, now: datetime) -> DataVector:
    """A vector without consent; the same object if its consent was withdrawn before."""
    if not vector.granted:
        return vector
    spec = vector.spec.model_copy(update={"consent": Consent.WITHDRAWN})
    return vector.model_copy(update={"spec": spec}).with_status(withdrawn_at=now)


def revocations(withdrawn: Collection[str], versions: Iterable[ModelVersion], now: datetime) -> list[ModelVersion]:
    """The versions that contain something withdrawn and are not Revoked yet, now in the phase Revoked.

    Args:
        withdrawn: digests of vectors' files, since a vector's object may be gone, and of guests' sums.
    """
    revoked = []
    for version in versions:
        names = sorted(_called(source) for source in version.sources if source.digest in withdrawn)
        if names and version.status.phase is not Phase.REVOKED:
            revoked.append(version.with_phase(Phase.REVOKED, now=now, message=f"{', '.join(names)} was withdrawn"))
    return revoked


def _called(source: VersionInput | VersionGuest) -> str:
    return source.data_vector if isinstance(source, VersionInput) else f"what {source.hospital} sent as a guest"
