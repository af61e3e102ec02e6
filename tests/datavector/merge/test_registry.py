import numpy as np
import pytest

from datavector.errors import ConfigError
from datavector.merge import configure_method, method
from datavector.merge.vector_set import Block, VectorSet

BLOCK = np.array([[1, 2], [3, 5]], dtype=np.float32)


def merged(name, **parameters):
    return configure_method(name, parameters).bind(VectorSet((), ()))(Block(BLOCK))


def test_a_parameter_reaches_its_method():
    np.testing.assert_array_equal(merged("sum", scale=0.5), np.array([2, 3.5], dtype=np.float32))


def test_an_unknown_parameter_is_refused_with_the_nearest_one():
    with pytest.raises(ConfigError, match="did you mean 'scale'"):
        configure_method("sum", {"scael": 1})
    with pytest.raises(ConfigError, match="no parameters"):
        configure_method("mean", {"scale": 1})


@pytest.mark.parametrize("value", ["1", True, None, float("nan"), float("inf")])
def test_a_value_that_is_no_finite_number_is_refused(value):
    with pytest.raises(ConfigError, match=r"sum\.scale"):
        configure_method("sum", {"scale": value})


def test_two_methods_of_one_name_are_a_mistake():
    with pytest.raises(ValueError, match="sum"):
        method("sum")(lambda block: block[0])
