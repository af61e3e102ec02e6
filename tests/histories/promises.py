"""What a consortium promises, checked on the bytes of its models."""

from itertools import combinations

import numpy as np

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
