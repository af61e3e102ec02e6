"""The files of guests' differentially private (DP) feature statistics.

In one *DP query*, a guest runs a merged backbone on its images, and uploads a *report* with noisy per-class counts and
feature sums. The aggregator fits the classification head on these. The files, relative to the aggregator's store:

    visits/<backbone>/
        frame.npy                       how guests clip this backbone's projected features: radius, then centre
        guests/<hospital>.<hex>.json    a guest's statistics; <hex> is the SHA-256 of its report
    looks/<hospital>.json               all of a guest's queries; never deleted, as its privacy budget spans them all

A backbone is identified by its digest, which a ModelVersion stores in the field `spec.backbone_id`.
"""

from __future__ import annotations

import json
from collections.abc import Container
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from aggregator.resources.version import StatisticsUpload
from datavector.errors import DataVectorError
from datavector.head.private_statistics import ClippingFrame, GuestStatistics, NoisyStatistics
from datavector.utils.fs import atomic_write, fsync, write_json


class DamagedQueryLog(DataVectorError):
    """A guest's query log cannot be read. Treating it as empty could let the guest spend its privacy budget twice."""


class DpQuery(NamedTuple):
    """One DP query that a guest has answered. The field names are those of the protobuf message.

    Attributes:
        base_digest: The digest of the base model.
        sha256: The SHA-256 of the guest's report.
        noise: The standard deviation of the noise in its statistics, in their fixed-point units.
    """

    base_digest: str
    sha256: str
    noise: int


class GuestStore:
    """Reads and writes guests' files in the store at `root`."""

    def __init__(self, root: Path) -> None:
        self._statistics_folder = root / "visits"
        self._queries_folder = root / "looks"

    def load_clipping(self, backbone: str) -> ClippingFrame | None:
        """Load a backbone's clipping centre and radius. Return None if the file is missing or damaged."""
        try:
            radius, *centre = np.load(self._statistics_folder / backbone / "frame.npy", allow_pickle=False)
        except (FileNotFoundError, ValueError, EOFError):
            return None
        return ClippingFrame(np.array(centre), float(radius))

    def save_clipping(self, backbone: str, clipping: ClippingFrame) -> None:
        with atomic_write(self._statistics_folder / backbone / "frame.npy") as file:
            np.save(file, np.insert(clipping.centre, 0, clipping.radius))

    def add(self, backbone: str, hospital: str, query: DpQuery, statistics: NoisyStatistics) -> None:
        """Store a guest's statistics for a backbone.

        The query is logged first, because the guest has spent privacy budget even if storing the statistics fails.
        """
        past_queries = self.queries(hospital)
        if query not in past_queries:
            self._queries_folder.mkdir(mode=0o700, exist_ok=True)
            write_json(self._queries_folder / f"{hospital}.json", [*past_queries, query], mode=0o600)
        folder = self._statistics_folder / backbone / "guests"
        folder.mkdir(exist_ok=True)
        content = {"counts": statistics.counts.tolist(), "sums": statistics.sums.tolist(), "noise": statistics.noise}
        write_json(folder / f"{hospital}.{query.sha256}.json", content, mode=0o600)

    def guests(self, backbone: str, withdrawn: Container[str] = ()) -> dict[str, StatisticsUpload]:
        """Return the report digest and arrival time of each guest's statistics for a backbone.

        Args:
            withdrawn: Digests of reports to skip.
        """
        feature_statistics = {}
        for path in (self._statistics_folder / backbone / "guests").glob("*.json"):
            hospital, _, sha256 = path.stem.rpartition(".")
            digest = f"sha256:{sha256}"
            if digest not in withdrawn:
                feature_statistics[hospital] = StatisticsUpload(
                    digest, datetime.fromtimestamp(path.stat().st_mtime, UTC)
                )
        return feature_statistics

    def read(self, backbone: str, digests: dict[str, str]) -> GuestStatistics:
        """Load guests' statistics for a backbone, together with its clipping parameters.

        Args:
            digests: The digest of each guest's report, by hospital.

        Raises:
            FileNotFoundError: A guest's statistics are missing or damaged. A damaged file is removed.
        """
        statistics = {}
        for hospital, digest in digests.items():
            path = self._statistics_folder / backbone / "guests" / f"{hospital}.{digest.removeprefix('sha256:')}.json"
            content = _read_json_or_none(path)
            if not content:
                path.unlink(missing_ok=True)
                raise FileNotFoundError(
                    f"the feature statistics of the guest {hospital!r} are lost; it may send them again"
                )
            statistics[hospital] = NoisyStatistics(
                np.array(content["counts"]), np.array(content["sums"]), content["noise"]
            )
        return GuestStatistics(self.load_clipping(backbone), statistics)

    def queries(self, hospital: str) -> tuple[DpQuery, ...]:
        """Return all of a guest's DP queries, including those whose statistics were erased.

        Raises:
            DamagedQueryLog: The file is damaged. It is left as it is.
        """
        try:
            rows = json.loads((self._queries_folder / f"{hospital}.json").read_bytes())
            return tuple(DpQuery(*row) for row in rows)
        except FileNotFoundError:
            return ()
        except (ValueError, TypeError) as error:
            raise DamagedQueryLog(
                f"looks/{hospital}.json in the aggregator's store is damaged, so the spent privacy budget is unknown",
                remedy="the aggregator's operator must restore the file, or write [] into it if the guest still has "
                "its ledger",
            ) from error

    def names(self) -> frozenset[str]:
        """Return every hospital that has ever taken part as a guest."""
        return frozenset(path.stem for path in self._queries_folder.glob("*.json"))

    def erase(self, hospital: str, digests: Container[str]) -> None:
        """Remove the statistics from a guest's reports with these digests. Its query log stays."""
        for path in self._statistics_folder.glob(f"*/guests/{hospital}.*.json"):
            sha256 = path.stem.rpartition(".")[2]
            if f"sha256:{sha256}" in digests:
                path.unlink(missing_ok=True)
                fsync(path.parent)


def _read_json_or_none(path: Path) -> Any:
    """Read a JSON file. Return None if it is missing or damaged."""
    try:
        return json.loads(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return None
