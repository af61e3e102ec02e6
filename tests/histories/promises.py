"""What a consortium promises, checked on the bytes of its models."""

from itertools import combinations
from pathlib import Path

import numpy as np

from aggregator.resources.version import Phase
from datavector.release.lineage import is_interim, read_description, results_by_class, thresholds
from tests.histories.consortium import Consortium

TOLERANCE = 1e-4  # weights are float32


def revealed_groups(consortium: Consortium, size: int = 1) -> list[tuple[str, ...]]:
    """Return the groups of hospitals whose vectors alone make up some linear combination of downloadable models.

    Such a combination is zero without the group's columns, so leaving these out lowers the rank.
    """
    owners = [training.hospital for training in consortium.all_trainings]
    models = np.array([*consortium.downloadable.values()]).reshape(-1, 256)[:, : len(owners)]

    def rank(excluded: tuple[str, ...]) -> int:
        return np.linalg.matrix_rank(models * ~np.isin(owners, excluded), TOLERANCE) if models.size else 0

    return [group for group in combinations(sorted(set(owners)), size) if rank(group) < rank(())]


def served_patients(consortium: Consortium) -> dict[str, set[frozenset[str]]]:
    """Return, by hospital, the sets of patients on which the vectors behind the served model were trained."""
    patients: dict[str, set[frozenset[str]]] = {}
    for training in consortium.trainings_in(consortium.served) if consortium.served else ():
        patients.setdefault(training.hospital, set()).add(training.patients)
    return patients


class FixedDecisions:
    """Checks after each round that no class of a finished version changes its thresholds or its calibration.

    Attributes:
        given: by version and class, what a finished version has had.
    """

    def __init__(self, consortium: Consortium) -> None:
        self.given: dict[str, dict[str, object]] = {}
        self._backed_up: dict[str, dict[str, object]] = {}
        self._checked: set[Path] = set()
        self._consortium = consortium
        consortium.aggregator.after_round.append(self._check)

    def back_up(self) -> None:
        self._consortium.back_up()
        self._backed_up = dict(self.given)

    def restore(self, *, loses_resources: bool) -> None:
        """A restore forgets what has happened since its backup."""
        self.given = dict(self._backed_up)
        self._checked.clear()
        self._consortium.restore(loses_resources=loses_resources)

    def _check(self) -> None:
        for version in self._consortium.backend.registry.versions():
            state = self._consortium.store.release(version.name)
            if version.status.phase is Phase.READY and state not in self._checked and state.exists():
                self._checked.add(state)
                description = read_description(state)
                by_class = results_by_class(description)
                decisive = {
                    label: (points, by_class[label]["calibration"]) for label, points in thresholds(description).items()
                }
                assert decisive == decisive | self.given.get(version.name, {}), f"{version.name} decides otherwise"
                if is_interim(description):
                    assert version.name not in self.given, f"{version.name} is interim again"
                else:
                    self.given[version.name] = decisive
