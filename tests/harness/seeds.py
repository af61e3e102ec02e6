"""The seeds of the random histories.

Beside the fixed seeds, HISTORIES=500 runs that many from FIRST_SEED on. `.ci/full` draws a new FIRST_SEED for each run.
To repeat a test whose ID ends in `[7003]`, give pytest that ID, with FIRST_SEED=7003.
"""

import os

import pytest

FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))


def history_seeds(*, core, count):
    """Return the parameters of a history's test.

    Args:
        core: the seeds of CI's first tier: every one that has found a fault, and a few more.
        count: the second tier adds this many seeds from 0, and as many from FIRST_SEED.
    """
    requested = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("HISTORIES", count)))
    others = sorted({*range(count), *requested}.difference(core))
    return [*(pytest.param(seed, marks=pytest.mark.core) for seed in core), *others]
