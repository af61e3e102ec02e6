"""Registry of merge methods. A method is a function decorated with `@method(name)`."""

import difflib
import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, get_type_hints

from datavector.artifacts.safetensors_io import FloatArray
from datavector.errors import ConfigError
from datavector.merge.vector_set import DoubleArray, VectorSet

MergeFunction = Callable[[Any], FloatArray | DoubleArray]
"""Maps a `Block` or a `WholeTensor` to the merged delta, which is added to the weights."""


NO_EXPOSURE = ""
"""The `exposure` of a method that only transforms the vectors' sum, so that a cohort hides each vector."""

UNDECLARED_EXPOSURE = "may reveal individual hospitals' vectors, as the method does not declare its exposure"


@dataclass(frozen=True)
class Range:
    """The valid values of a parameter. Both bounds are inclusive."""

    low: float = -math.inf
    high: float = math.inf
    integers_only: bool = False

    def __contains__(self, value: float) -> bool:
        if not self.low <= value <= self.high:
            return False
        return not self.integers_only or value == int(value)

    def __str__(self) -> str:
        kind = "a whole number" if self.integers_only else "a number"
        return f"{kind} from {self.low:g} to {self.high:g}"


Fraction = Annotated[float, Range(0.0001, 1)]
Scale = Annotated[float, Range(-100, 100)]


@dataclass(frozen=True)
class Method:
    """A registered merge method.

    Attributes:
        name: Name in policies and on the command line.
        function: Merges one block, or one tensor.
        prepare: Optional pass over all vectors, whose result is passed to `function`.
        whole: Whether `function` takes whole tensors instead of blocks.
        exposure: Text for a privacy warning: what a merged model reveals of individual vectors; see `method`.
        tolerates_noise: Whether it may merge the vectors of a base model with noise.
        parameters: Default value of each parameter.
        ranges: Valid values of each parameter.
    """

    name: str
    function: Callable[..., Any]
    prepare: Callable[..., Any] | None
    whole: bool
    exposure: str
    tolerates_noise: bool
    parameters: Mapping[str, float]
    ranges: Mapping[str, Range]

    @property
    def summary(self) -> str:
        """The first paragraph of the docstring of the method's module, as `datavector merge --methods` prints it."""
        docstring = inspect.getdoc(inspect.getmodule(self.function)) or ""
        first_paragraph, _, _ = docstring.partition("\n\n")
        return first_paragraph.replace("\n", " ")


@dataclass(frozen=True)
class ConfiguredMethod:
    """A merge method with a value for each of its parameters."""

    method: Method
    parameters: Mapping[str, float]

    def bind(self, vectors: VectorSet) -> MergeFunction:
        """Run the method's `prepare` pass, if it has one, and return the function that merges these vectors."""
        merge = self._with_parameters(self.method.function)
        if self.method.prepare is None:
            return merge
        prepared = self._with_parameters(self.method.prepare)(vectors)
        return lambda block_or_tensor: merge(block_or_tensor, prepared)

    def _with_parameters(self, function: Callable[..., Any]) -> Callable[..., Any]:
        return partial(function, **{name: self.parameters[name] for name in _keyword_defaults(function)})


_METHODS: dict[str, Method] = {}


def method[FunctionT: Callable[..., Any]](
    name: str,
    *,
    prepare: Callable[..., Any] | None = None,
    whole: bool = False,
    exposure: str = UNDECLARED_EXPOSURE,
    tolerates_noise: bool = True,
) -> Callable[[FunctionT], FunctionT]:
    """Register a function as the merge method `name`.

        @method("sum", exposure=NO_EXPOSURE)
        def sum_vectors(block: Block, *, scale: Scale = 1.0) -> DoubleArray:
            return scale * sum_rows(block.rows)

    The function takes a `Block`, which holds the same elements of every vector, and returns the merged delta
    `(num_elements,)`. Its result for one element must not depend on the others, because block boundaries are arbitrary.
    Vectors are ordered by their digests.

    The keyword-only arguments of the function and of `prepare` are the method's parameters. Each must be a number with
    a default, annotated with its `Range`. Policies use their names, so they cannot be renamed.

    Args:
        prepare: Called with the `VectorSet` before the first block. Its result is the function's second argument.
        whole: If true, the function takes a `WholeTensor` instead, and returns a delta of the tensor's shape.
        exposure: For a privacy warning: how the result exposes individual vectors, worded to complete the sentence
            "each version ...". Only `NO_EXPOSURE` claims that cohorts protect hospitals. A method that omits this
            argument claims no protection: cohorts are turned off, with a warning.
        tolerates_noise: False if the result has more noise than a single vector, which agents do not allow for.
    """

    def register(function: FunctionT) -> FunctionT:
        if name in _METHODS:
            raise ValueError(f"two merge methods are named {name!r}")
        stages: list[Callable[..., Any]] = [function] if prepare is None else [prepare, function]
        defaults: dict[str, float] = {}
        hints: dict[str, Any] = {}
        for stage in stages:
            defaults |= _keyword_defaults(stage)
            hints |= get_type_hints(stage, include_extras=True)
        ranges = {parameter: hints[parameter].__metadata__[0] for parameter in defaults}
        _METHODS[name] = Method(name, function, prepare, whole, exposure, tolerates_noise, defaults, ranges)
        return function

    return register


def method_names() -> tuple[str, ...]:
    """Return the sorted names of all merge methods."""
    return tuple(sorted(_METHODS))


def get_method(name: str) -> Method:
    """Look up a merge method.

    Raises:
        ConfigError: The method is unknown.
    """
    if name not in _METHODS:
        raise ConfigError(f"unknown merge method {name!r}", remedy=_suggest(name, method_names()))
    return _METHODS[name]


def require_noise_tolerance(name: str, noise: float) -> None:
    """Raise ConfigError if a merge method is refused for a base model whose recipe has this `noise`."""
    if noise and not get_method(name).tolerates_noise:
        raise ConfigError(
            f"the merge method {name} amplifies the vectors' noise",
            remedy="use rescaled-mean, or a base model with --noise 0",
        )


def noise_refusal(name: str, noise: float) -> str:
    """Return the error of `require_noise_tolerance` with its remedy, or ""."""
    try:
        require_noise_tolerance(name, noise)
    except ConfigError as error:
        return str(error)
    return ""


def configure_method(name: str, parameters: Mapping[str, Any]) -> ConfiguredMethod:
    """Look up a merge method, validate the parameters, and fill in the defaults of the others.

    Raises:
        ConfigError: The method or a parameter is unknown, or a value is not a number in its range.
    """
    merge_method = get_method(name)
    values = dict(merge_method.parameters)
    for parameter, value in parameters.items():
        if parameter not in merge_method.parameters:
            raise ConfigError(
                f"merge method {name!r} has no parameter {parameter!r}",
                remedy=_suggest(parameter, tuple(merge_method.parameters)),
            )
        valid_range = merge_method.ranges[parameter]
        is_number = isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
        if not is_number or value not in valid_range:
            raise ConfigError(f"{name}.{parameter} is {value!r}", remedy=f"give {valid_range}")
        values[parameter] = float(value)
    return ConfiguredMethod(merge_method, values)


def _keyword_defaults(function: Callable[..., Any]) -> dict[str, float]:
    """Return the defaults of a function's keyword-only arguments."""
    arguments = inspect.signature(function).parameters.values()
    return {argument.name: float(argument.default) for argument in arguments if argument.kind is argument.KEYWORD_ONLY}


def _suggest(misspelled: str, valid_names: tuple[str, ...]) -> str:
    """Return a remedy that names the closest valid name."""
    if not valid_names:
        return "remove it: this method has no parameters"
    return f"did you mean {difflib.get_close_matches(misspelled, valid_names, n=1, cutoff=0)[0]!r}?"
