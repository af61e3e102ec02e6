"""A model depends on who has contributed, and not on when."""

from itertools import permutations

from datavector.release import MODEL_FILE
from tests.histories.consortium import HOUR, open_consortium


def test_same_uploads_in_any_order_within_a_step_give_the_same_bytes():
    trainings = []
    models = set()
    for order in [*permutations("abcd")][::5]:
        with open_consortium(expectedMembers=[*"abcd"]) as consortium:
            consortium.all_trainings = trainings  # so the same training gives the same vector in each run
            for position, name in enumerate(order, 1):
                consortium.start(name, trains=position * HOUR)
            consortium.finish_updates()
            assert [vector.spec.hospital for vector in consortium.vectors.values()] == 2 * [*order]
            models.add((consortium.store.release(consortium.served.name) / MODEL_FILE).read_bytes())
    assert (len(models), len(trainings)) == (1, 8)
