"""Which of a hospital's vectors is merged, and how the version is named."""

import itertools

import pytest

from aggregator.resources.common import Metadata
from tests.aggregator.control.states import EAST, NORTH, SOUTH, erased, removals, state_of, without_file
from tests.aggregator.samples import at, policy, vector, version


def first_vectors(*vectors) -> set[str]:
    return {chosen.name for chosen in state_of(policy(), vectors).first_vectors.values()}


def test_highest_sequence_of_a_hospital_is_merged():
    assert first_vectors(vector("north", 2, at=1), vector("north", 10, at=0)) == {"north-10"}


@pytest.mark.parametrize(("seconds", "content"), [(5, "a"), (0, "y")], ids=["storage time", "name"])
def test_equal_sequences_are_resolved_in_any_order(seconds, content):
    for vectors in itertools.permutations((vector("north", content="x"), vector("north", at=seconds, content=content))):
        assert first_vectors(*vectors) == {content}


def test_erased_or_withdrawn_vector_is_never_merged():
    assert first_vectors(erased(NORTH, 0), SOUTH, vector("east", withdrawn=True)) == {"south-1"}


def test_newer_vector_without_file_neither_replaces_nor_erases_older_one():
    vectors = (NORTH, without_file(vector("north", 2)))
    assert first_vectors(*vectors) == {"north-1"}
    assert removals(state_of(policy(), vectors), now=at(0)) == []


def test_version_is_independent_of_vector_order_even_if_two_have_one_digest():
    twins = [vector(name, content="same").model_copy(update={"metadata": Metadata(name=name)}) for name in "ab"]
    specs = [version(policy(), *vectors).spec for vectors in itertools.permutations((*twins, EAST))]
    assert specs == [specs[0]] * 6
    assert len(specs[0].inputs) == 3


@pytest.mark.parametrize(
    "other",
    [
        version(policy(method="mean"), NORTH, SOUTH),
        version(policy("other"), NORTH, SOUTH),
        version(policy(), vector("north", images=101), SOUTH),
    ],
    ids=["method", "policy", "sample count"],
)
def test_version_name_depends_on(other):
    assert other.name != version(policy(), NORTH, SOUTH).name


def test_version_is_independent_of_quiet_period_and_history_limit():
    assert version(policy(quiet=1, history=2), NORTH, SOUTH) == version(policy(), NORTH, SOUTH)


def test_version_name_fits_63_characters_with_longest_policy_name():
    assert len(version(policy("p" * 52), NORTH, SOUTH).name) == 63


def test_auto_method_is_the_base_models():
    assert version(policy(method="auto"), NORTH).name == version(policy(method="rescaled-mean"), NORTH).name
