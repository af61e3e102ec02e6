"""Marks a hospital's vectors as withdrawn, and revokes the merged models that contain withdrawn data."""

from collections.abc import Collection, Iterable
from datetime import datetime

from aggregator.resources.vector import Consent, DataVector
from aggregator.resources.version import FormerUpload, ModelVersion, Phase, VersionInput
from aggregator.store.lineage import ErasedResults, Lineage


def mark_withdrawn(vector: DataVector, now: datetime) -> DataVector:
    """Return a copy of the vector with its consent withdrawn, or the vector itself if it is already withdrawn."""
    if not vector.has_consent:
        return vector
    spec = vector.spec.model_copy(update={"consent": Consent.WITHDRAWN})
    return vector.model_copy(update={"spec": spec}).with_status(withdrawn_at=vector.status.withdrawn_at or now)


def revoke_affected(
    withdrawn: Collection[str], versions: Iterable[ModelVersion], now: datetime, results: Collection[ErasedResults] = ()
) -> list[ModelVersion]:
    """Return Revoked copies of the versions that hold a `withdrawn` digest or `results`, and are not Revoked yet."""
    if not (withdrawn or results):
        return []
    candidates = [version for version in versions if version.status.phase is not Phase.REVOKED]
    affected = Lineage.of((), candidates).withdrawn_data(withdrawn, results).versions
    revoked = []
    for version in candidates:
        if version.name in affected:
            names = sorted(_describe_source(source) for source in version.sources if source.digest in withdrawn)
            names = names or [
                f"the evaluation of {name}" for name in version.hospitals if (name, version.name) in results
            ]
            message = f"{', '.join(names)} {'were' if len(names) > 1 else 'was'} withdrawn"
            revoked.append(version.with_phase(Phase.REVOKED, now=now, message=message))
    return revoked


def _describe_source(source: VersionInput | FormerUpload) -> str:
    return source.data_vector if isinstance(source, VersionInput) else f"an upload of {source.hospital}"
