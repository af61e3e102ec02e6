"""Random splits that are the same everywhere. They use a hash, because NumPy's random streams may change."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping

HOSPITALS = ("north", "east", "south", "west")  # of the sets whose sources name none


def shuffled(keys: Iterable[str], seed: str) -> list[str]:
    """Put keys in a random order that depends only on them and the seed."""
    return sorted(keys, key=lambda key: hashlib.sha256(f"{seed}/{key}".encode()).digest())


def random_split(keys: Iterable[str], weights: Mapping[str, int], seed: str) -> dict[str, str]:
    """Assign each key to a part. A part's size differs by at most one from its share of `weights`."""
    ordered = shuffled(keys, seed)
    total = sum(weights.values())
    part_by_key: dict[str, str] = {}
    start = cumulative = 0
    for part, weight in weights.items():
        cumulative += weight
        end = round(len(ordered) * cumulative / total)
        part_by_key |= dict.fromkeys(ordered[start:end], part)
        start = end
    return part_by_key


def stratified_split(strata: Mapping[str, str], weights: Mapping[str, int], seed: str) -> dict[str, str]:
    """Apply `random_split` within each stratum. `strata` has the stratum of each key."""
    keys_by_stratum = defaultdict(list)
    for key, stratum in strata.items():
        keys_by_stratum[stratum].append(key)
    return {key: part for keys in keys_by_stratum.values() for key, part in random_split(keys, weights, seed).items()}


def label_skew_split(labels: Mapping[str, str], weights: Mapping[str, Iterable[int]]) -> dict[str, str]:
    """Assign each key to one of HOSPITALS. `weights` has, for each label, the weight of each hospital."""
    hospital_by_key: dict[str, str] = {}
    for label, label_weights in weights.items():
        keys = [key for key in labels if labels[key] == label]
        hospital_by_key |= random_split(keys, dict(zip(HOSPITALS, label_weights, strict=True)), "label skew")
    return hospital_by_key
