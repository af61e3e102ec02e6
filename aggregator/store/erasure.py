"""The erasure rule: which data must go when consent is withdrawn. The store and its backups both follow it.

A withdrawal erases the vector or the guest's statistics, every version that contains it, the feature statistics of a
backbone that depends on it, and every vector that was retrained from one of those versions.

Tests: tests/aggregator/control/planning/test_revocation.py, tests/aggregator/store/test_histories.py.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any, NamedTuple

from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase

# The files of a store that hold resources as JSON.
RESOURCE_PATTERNS = ("view.json", "inbox/*.json", "versions/*/version.json")


class Upload(NamedTuple):
    """A vector or a guest's statistics, by sender and `sha256:<hex>`."""

    hospital: str
    digest: str


class VersionOrigin(NamedTuple):
    """What a version was built from.

    Attributes:
        backbone: The digest of its merged backbone.
        backbone_sources: Its vectors, and the guests' statistics that it inherits.
        head_sources: The guests' statistics that only its head was fitted on.
    """

    name: str
    phase: str
    backbone: str
    backbone_sources: tuple[Upload, ...]
    head_sources: tuple[Upload, ...]


@dataclass(frozen=True)
class WithdrawnData:
    """Withdrawn uploads, and everything that was derived from them."""

    digests: Collection[str]
    versions: Collection[str]
    backbones: Collection[str]
    retrained: Collection[Upload]

    def covers_vector(self, hospital: str, digest: str) -> bool:
        return digest in self.digests or Upload(hospital, digest) in self.retrained

    def covers_path(self, path: str) -> bool:
        """Return True if a file holds such data. `path` is relative to the store."""
        match path.split("/"):
            case ["blobs" | "statistics", hospital, file_name]:  # an old backup may have `statistics`
                return self.covers_vector(hospital, f"sha256:{file_name.partition('.')[0]}")
            case ["versions" | "releases", version, *_]:
                return version in self.versions
            case ["visits", backbone, *_]:
                guest_sha256 = PurePosixPath(path).stem.rpartition(".")[2]  # of guests/<hospital>.<hex>.json
                return backbone in self.backbones or f"sha256:{guest_sha256}" in self.digests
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
            spec = version.spec
            inputs = [Upload(entry.hospital, entry.digest) for entry in spec.inputs]
            guests = [(Upload(guest.hospital, guest.digest), guest.is_inherited) for guest in spec.guests]
            lineage._add_version(version.name, version.status.phase, spec.backbone_id, inputs, guests)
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
        inputs = [Upload(entry["hospital"], entry["digest"]) for entry in spec["inputs"]]
        guests = [(Upload(guest["hospital"], guest["digest"]), guest.get("held")) for guest in spec.get("guests", ())]
        phase = resource.get("status", {}).get("phase", Phase.PENDING)
        self._add_version(resource["metadata"]["name"], phase, spec.get("body", ""), inputs, guests)

    def _add_version(
        self, name: str, phase: str, backbone: str, inputs: list[Upload], guests: list[tuple[Upload, bool]]
    ) -> None:
        inherited = [guest for guest, is_inherited in guests if is_inherited]
        added = [guest for guest, is_inherited in guests if not is_inherited]
        self.versions.add(VersionOrigin(name, phase, backbone, (*inputs, *inherited), tuple(added)))

    def uploads(self) -> set[Upload]:
        """Return everything that hospitals are known to have sent."""
        sources = {source for version in self.versions for source in (*version.backbone_sources, *version.head_sources)}
        return sources | {upload for upload, _ in self.vectors}

    def withdrawn_data(self, digests: Collection[str]) -> WithdrawnData:
        """Apply the erasure rule to the withdrawn uploads with these digests, and to versions that are Revoked.

        One step suffices, because a version lists the sources of the versions that it builds on among its own.
        """
        versions = {version.name for version in self.versions if version.phase == Phase.REVOKED}
        backbones = set()
        for version in self.versions:
            if any(source.digest in digests for source in version.backbone_sources):
                versions.add(version.name)
                backbones.add(version.backbone)
            elif any(source.digest in digests for source in version.head_sources):
                versions.add(version.name)
        retrained = {upload for upload, start in self.vectors if start in versions}
        return WithdrawnData(digests, versions, backbones, retrained)
