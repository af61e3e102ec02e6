"""Random histories keep the promises of `history`."""

import pytest

from tests.aggregator.registries.backends import KUBERNETES
from tests.harness.seeds import history_seeds
from tests.histories.consortium import DAY
from tests.histories.history import play
from tests.histories.promises import revealed_groups


# 254 and 830 have each found a fault.
@pytest.mark.parametrize("seed", history_seeds(core=[0, 1, 254, 830], count=24))
def test_history_keeps_every_promise(seed):
    history = play(seed)
    assert history.served[-1]


@pytest.mark.parametrize("seed", history_seeds(core=[1], count=6))
def test_history_that_begins_with_a_pin_keeps_every_promise(seed):
    assert play(seed, begins_with_pin=True).served[-1]


@pytest.mark.usefixtures("no_refused_writes")
@pytest.mark.parametrize("backend", [KUBERNETES], indirect=True)
@pytest.mark.parametrize("seed", range(3))
def test_history_serves_the_same_hospitals_in_kubernetes_as_in_sqlite(backend, seed):
    assert play(seed, backend).served == play(seed).served


@pytest.mark.parametrize(("together", "revealed"), [(1, [("c",)]), (2, [])])
def test_joiner_is_revealed_only_without_the_cohort_rule(new_consortium, together, revealed):
    """The control of `revealed_groups`."""
    consortium = new_consortium(trigger={"together": together}, generations={"most": 0})
    for hospitals in ("ab", "c"):
        consortium.start(*hospitals)
        consortium.run(DAY)
    assert consortium.served.hospitals == ("a", "b", "c")
    assert revealed_groups(consortium) == revealed
