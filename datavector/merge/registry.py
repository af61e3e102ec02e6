"""Merge methods by name. A method is a function marked with its name; its keywords are its parameters."""

from __future__ import annotations

import difflib
import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, TypeVar, get_type_hints

from datavector.artifacts.safetensors_io import FloatArray
from datavector.errors import ConfigError
from datavector.merge.vector_set import Cohort, DoubleArray

Merge = Callable[[Any], FloatArray | DoubleArray]
"""A method with its parameters set: from a Block, or a WholeTensor, to what is added to the network's weights."""

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])


@dataclass(frozen=True)
class Range:
    """The values that a parameter may have: from `low` to `high`; with `whole`, only whole numbers."""

    low: float = -math.inf
    high: float = math.inf
    whole: bool = False

    def holds(self, value: float) -> bool:
        return self.low <= value <= self.high and (not self.whole or value == int(value))

    def __str__(self) -> str:
        return f"a {'whole ' if self.whole else ''}number from {self.low:g} to {self.high:g}"


Fraction = Annotated[float, Range(0.0001, 1)]
Scale = Annotated[float, Range(-100, 100)]


@dataclass(frozen=True)
class Method:
    """A registered merge method. `method` describes the attributes that are not listed here.

    Attributes:
        parameters: the defaults by name.
    """

    name: str
    function: Callable[..., Any]
    prepare: Callable[..., Any] | None
    whole: bool
    singles: str
    parameters: Mapping[str, float]
    ranges: Mapping[str, Range]

    @property
    def summary(self) -> str:
        """The first paragraph of the method's module: what the method does, and its paper."""
        return (inspect.getdoc(inspect.getmodule(self.function)) or "").partition("\n\n")[0].replace("\n", " ")


@dataclass(frozen=True)
class Chosen:
    """A method with all its parameters."""

    method: Method
    parameters: Mapping[str, float]

    def ready(self, cohort: Cohort) -> Merge:
        """The function that merges blocks, or whole tensors. If the method has `prepare`, that runs first."""
        merge = self._set(self.method.function)
        if self.method.prepare is None:
            return merge
        prepared = self._set(self.method.prepare)(cohort)
        return lambda part: merge(part, prepared)

    def _set(self, function: Callable[..., Any]) -> Callable[..., Any]:
        return partial(function, **{name: self.parameters[name] for name in _keywords(function)})


_METHODS: dict[str, Method] = {}


def method(
    name: str, *, prepare: Callable[..., Any] | None = None, whole: bool = False, singles: str = ""
) -> Callable[[FunctionT], FunctionT]:
    """Registers a function as the merge method `name`.

        @method("sum")
        def sum_vectors(block: Block, *, scale: Scale = 1.0) -> DoubleArray:
            return scale * sum_rows(block.rows)

    The function takes a `Block`, the same elements of every vector, and returns what is added to those elements of
    the network: shape (elements,). Its result for an element must not depend on the block's other elements, since
    blocks may be cut anywhere. The hospitals come in the order of their vectors' digests.

    Keyword-only arguments, of the function and of `prepare`, are the method's parameters. Each is a number with a
    default, and its type has the `Range` of what it may be.

    Args:
        prepare: takes the `Cohort`, all vectors, before the first block; its result is the function's second argument.
        whole: the function takes a `WholeTensor` instead, and returns a change of the tensor's shape.
        singles: the end of the sentence "each model ...", which says what a result tells of single hospitals. Empty if
            a result depends on nothing but the sum of the vectors.
    """

    def register(function: FunctionT) -> FunctionT:
        if name in _METHODS:
            raise ValueError(f"two merge methods are named {name!r}")
        functions: list[Callable[..., Any]] = [function] if prepare is None else [prepare, function]
        defaults = {key: value for each in functions for key, value in _keywords(each).items()}
        hints = {key: hint for each in functions for key, hint in get_type_hints(each, include_extras=True).items()}
        ranges = {key: hints[key].__metadata__[0] for key in defaults}
        _METHODS[name] = Method(name, function, prepare, whole, singles, defaults, ranges)
        return function

    return register


def method_names() -> tuple[str, ...]:
    """Names of all merge methods, sorted."""
    return tuple(sorted(_METHODS))


def find(name: str) -> Method:
    """The method of this name."""
    if name in ("auto", "fisher", "regmean"):
        raise ConfigError(
            f"there is no merge method {name!r} any more",
            remedy="leave the method out to have the default, or choose one that `datavector merge --methods` lists",
        )
    if name not in _METHODS:
        raise ConfigError(f"unknown merge method {name!r}", remedy=_did_you_mean(name, method_names()))
    return _METHODS[name]


def choose(name: str, parameters: Mapping[str, Any]) -> Chosen:
    """A method with its parameters set and checked.

    Raises:
        ConfigError: the method or a parameter is unknown (the nearest valid one is named), or a value is no number or
            out of range.
    """
    found = find(name)
    for key, value in parameters.items():
        if key not in found.parameters:
            known = tuple(found.parameters)
            raise ConfigError(f"merge method {name!r} has no parameter {key!r}", remedy=_did_you_mean(key, known))
        number = isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
        if not number or not found.ranges[key].holds(value):
            raise ConfigError(f"{name}.{key} is {value!r}", remedy=f"give {found.ranges[key]}")
    return Chosen(found, {**found.parameters, **{key: float(value) for key, value in parameters.items()}})


def _keywords(function: Callable[..., Any]) -> dict[str, float]:
    """Defaults of the keyword-only arguments."""
    arguments = inspect.signature(function).parameters.values()
    return {each.name: float(each.default) for each in arguments if each.kind is each.KEYWORD_ONLY}


def _did_you_mean(word: str, known: tuple[str, ...]) -> str:
    if not known:
        return "remove it: this method has no parameters"
    return f"did you mean {difflib.get_close_matches(word, known, n=1, cutoff=0)[0]!r}?"
