"""The deletion rule: which data must go when consent is withdrawn. The store and its backups both follow it.

A withdrawal deletes the vector, every version that contains it, and every vector that was retrained from one of those
versions. An erasure also deletes the versions on which it withdraws a contributor's evaluation results. A version of
DataVector up to 0.22.0 may also list guests' statistics, which count like its vectors.

Tests: tests/aggregator/control/planning/test_revocation.py, tests/aggregator/store/test_histories.py.
"""

import json
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase

# The files of a store that hold resources as JSON.
RESOURCE_PATTERNS = ("view.json", "inbox/*.json", "versions/*/version.json")


class Upload(NamedTuple):
    """A vector, by sender and `sha256:<hex>`."""

    hospital: str
    digest: str


class ErasedResults(NamedTuple):
    """A hospital's evaluation results on a version, which an erasure lists."""

    hospital: str
    version: str


class VersionOrigin(NamedTuple):
    """What a version was built from."""

    name: str
    phase: str
    sources: tuple[Upload, ...]


@dataclass(frozen=True)
class WithdrawnData:
    """Withdrawn uploads, and everything that was derived from them."""

    digests: Collection[str]
    versions: Collection[str]
    retrained: Collection[Upload]

    def covers_vector(self, hospital: str, digest: str) -> bool:
        return digest in self.digests or Upload(hospital, digest) in self.retrained

    def covers_path(self, path: str) -> bool:
        """Return True if a file holds such data. `path` is relative to the store."""
        match path.split("/"):
            case ["blobs", hospital, sha256]:
                return self.covers_vector(hospital, f"sha256:{sha256}")
            case ["versions" | "releases", version, *_]:
                return version in self.versions
            case ["released", name]:
                return name.removesuffix(".thresholds") in self.versions
        return False


@dataclass
class Lineage:
    """What vectors and versions were computed from.

    Attributes:
        vectors: Each vector, with the version that it was retrained from, or None for the base model.
    """

    vectors: set[tuple[Upload, str | None]] = field(default_factory=set)
    versions: set[VersionOrigin] = field(default_factory=set)

    @classmethod
    def of(cls, vectors: Iterable[DataVector], versions: Iterable[ModelVersion]) -> Lineage:
        lineage = cls()
        for vector in vectors:
            lineage.vectors.add((Upload(vector.spec.hospital, vector.spec.artifact.digest), vector.spec.start))
        for version in versions:
            sources = tuple(Upload(source.hospital, source.digest) for source in version.sources)
            lineage.versions.add(VersionOrigin(version.name, version.status.phase, sources))
        return lineage

    def add_file(self, content: bytes) -> None:
        """Add the resources in a file that matches RESOURCE_PATTERNS.

        Backups hold the files of any DataVector release, so only the needed keys are read. Damaged parts are skipped.
        """
        resources = []
        with suppress(ValueError, TypeError, AttributeError):
            document = json.loads(content)
            resources = [document, *document.get("vectors", ()), *document.get("versions", ())]
        for resource in resources:
            with suppress(KeyError, TypeError, AttributeError):
                self._add_resource(resource)

    def _add_resource(self, resource: dict[str, Any]) -> None:
        spec = resource["spec"]
        if "artifact" in spec:
            self.vectors.add((Upload(spec["hospital"], spec["artifact"]["digest"]), spec.get("start")))
            return
        entries = (*spec["inputs"], *spec.get("guests", ()))
        sources = tuple(Upload(entry["hospital"], entry["digest"]) for entry in entries)
        phase = resource.get("status", {}).get("phase", Phase.PENDING)
        self.versions.add(VersionOrigin(resource["metadata"]["name"], phase, sources))

    def uploads(self) -> set[Upload]:
        """Return everything that hospitals are known to have sent."""
        sources = {source for version in self.versions for source in version.sources}
        return sources | {upload for upload, _ in self.vectors}

    def withdrawn_data(self, digests: Collection[str], results: Collection[ErasedResults] = ()) -> WithdrawnData:
        """Apply the deletion rule to the uploads with these digests, to `results`, and to versions that are Revoked.

        One step suffices, because a version lists the sources of the versions that it builds on among its own.
        """
        versions = {
            version.name
            for version in self.versions
            if version.phase == Phase.REVOKED
            or any(source.digest in digests or (source.hospital, version.name) in results for source in version.sources)
        }
        retrained = {upload for upload, start in self.vectors if start in versions}
        return WithdrawnData(digests, versions, retrained)
