"""Groups the vectors that hospitals have uploaded for one base model: newest, usable, obsolete and so on."""

from collections.abc import Iterable
from datetime import datetime
from functools import cached_property

from aggregator.control.planning.input_status import is_erased_as_replaced
from aggregator.resources.vector import DataVector


class VectorIndex(tuple[DataVector, ...]):
    """A tuple of the vectors of one base model, with cached subsets such as `newest` and `usable`.

    One instance is shared between policies and between passes of the control loop, so each subset is computed once.
    """

    @classmethod
    def wrap(cls, vectors: Iterable[DataVector]) -> VectorIndex:
        """Return `vectors` as a VectorIndex. An existing VectorIndex is returned as it is, to keep its caches."""
        return vectors if isinstance(vectors, cls) else cls(vectors)

    @cached_property
    def newest(self) -> tuple[DataVector, ...]:
        """The newest vector in each slot.

        Withdrawn vectors count. Two other kinds do not:

        - Vectors whose file has not been stored yet.
        - Vectors that were deleted because a newer one replaced them. If they counted, they could hide an older vector
          whose file has been restored from a backup.
        """
        arrived = (vector for vector in self if not vector.has_consent or vector.status.stored_at)
        candidates = (vector for vector in arrived if not is_erased_as_replaced(vector))
        by_slot = {vector.slot: vector for vector in sorted(candidates, key=replacement_order)}
        return tuple(by_slot.values())

    @cached_property
    def eligible(self) -> tuple[DataVector, ...]:
        """The vectors in `newest` that can be merged."""
        return tuple(vector for vector in self.newest if vector.is_usable)

    @cached_property
    def usable(self) -> tuple[DataVector, ...]:
        """All vectors that could be merged, including those for which the hospital has already sent a replacement."""
        return tuple(vector for vector in self if vector.is_usable)

    @cached_property
    def quarantined(self) -> tuple[DataVector, ...]:
        """The vectors in `newest` that are quarantined."""
        return tuple(vector for vector in self.newest if vector.has_consent and vector.quarantine_reason)

    @cached_property
    def obsolete(self) -> tuple[DataVector, ...]:
        """The vectors that are withdrawn or replaced by a newer upload, and whose files have not been deleted yet."""
        newest_names = {vector.name for vector in self.newest}
        return tuple(
            vector
            for vector in self
            if not vector.status.erased_at
            and (not vector.has_consent or (vector.status.stored_at and vector.name not in newest_names))
        )

    @cached_property
    def withdrawn_digests(self) -> frozenset[str]:
        return frozenset(vector.spec.artifact.digest for vector in self if not vector.has_consent)

    @cached_property
    def retrained(self) -> tuple[DataVector, ...]:
        """The vectors that were trained from a merged model."""
        return tuple(vector for vector in self if vector.spec.start)

    @cached_property
    def oldest_first(self) -> tuple[DataVector, ...]:
        """The vectors that are not withdrawn, sorted so that a hospital's older vectors precede its newer ones."""
        return tuple(sorted((vector for vector in self if vector.has_consent), key=replacement_order))


def by_hospital(vectors: Iterable[DataVector]) -> dict[str, DataVector]:
    """Return each hospital's newest vector."""
    return {vector.spec.hospital: vector for vector in sorted(vectors, key=replacement_order)}


def replacement_order(vector: DataVector) -> tuple[int, datetime, str]:
    """Sort key for one hospital's vectors: by sequence number, with arrival time and name as tie-breakers."""
    return vector.spec.sequence, vector.arrived_at, vector.name
