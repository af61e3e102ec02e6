"""Find the model's weights in an unpickled training checkpoint, beside optimiser state and hyperparameters."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor

# Keys under which training frameworks store the weights, in order of preference. The EMA copy comes last.
STATE_DICT_KEYS = (
    "state_dict", "model_state_dict", "model", "model_state", "module", "net", "network", "teacher",
    "state_dict_ema", "model_ema", "ema",
)  # fmt: skip
TRAINING_STATE_KEY = re.compile(
    r"(^|_)(opt|optim|optimi[sz]ers?|schedulers?|scaler|rng|callbacks|loops|hyper_parameters|hparams|args)(_|$)"
)


def select_state_dict(content: Any) -> tuple[str, list[str]]:
    """Return the dotted key of the model's weights ("" for the whole file), and the keys of other sets of weights."""
    prefix = ""
    other_keys: list[str] = []
    if isinstance(content, tuple | list):
        indexes = [index for index, item in _by_index(content).items() if flatten(item, index)]
        if indexes:
            first_index, *other_keys = indexes
            content = content[int(first_index)]
            prefix = f"{first_index}."
    while True:
        nested = [key for key, value in _children(content).items() if not _is_leaf(value) and flatten(value, key)]
        preferred = next((key for key in STATE_DICT_KEYS if key in nested), None)
        if preferred is None or _is_module(content):
            return prefix.removesuffix("."), other_keys
        other_keys += [prefix + key for key in nested if key != preferred]
        content = _children(content)[preferred]
        prefix += f"{preferred}."


def flatten(content: Any, key: str = "") -> dict[str, Tensor]:
    """Return all tensors in nested mappings and pickled modules by their dotted names, which begin with `key`."""
    if isinstance(content, tuple | list) and not key:
        content = _by_index(content)
    return dict(_walk(content, key, parents=()))


def _by_index(items: Sequence[Any]) -> dict[str, Any]:
    """Name the items of `torch.save((state_dict, epoch))` by their index. Bare tensors are not weights."""
    return {str(index): item for index, item in enumerate(items) if not _is_leaf(item)}


def _walk(content: Any, name: str, parents: tuple[int, ...]) -> Iterator[tuple[str, Tensor]]:
    if _is_leaf(content):
        if name:
            yield name, content
    elif id(content) not in parents:  # configuration objects can be cyclic
        for key, value in _children(content).items():
            yield from _walk(value, f"{name}.{key}" if name else key, (*parents, id(content)))


def _children(content: Any) -> dict[str, Any]:
    """Return the named entries of a mapping or a pickled module, without training state."""
    if _is_module(content):
        return _module_children(vars(content))
    if not isinstance(content, dict):
        return {}
    return {
        key: value
        for key, value in content.items()
        if isinstance(key, str) and (_is_leaf(value) or not TRAINING_STATE_KEY.search(key))
    }


def _module_children(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return what `nn.Module.state_dict` would visit, given the module's attributes."""
    children = {**attributes["_parameters"], **attributes["_buffers"], **attributes["_modules"]}
    non_persistent = attributes.get("_non_persistent_buffers_set", ())
    return {name: child for name, child in children.items() if name not in non_persistent}


def _is_module(content: Any) -> bool:
    """Return True for the stand-in of an `nn.Module` that was pickled whole, by `torch.save(model)`."""
    return isinstance(content, dict) and hasattr(content, "_modules")


def _is_leaf(content: Any) -> bool:
    return isinstance(content, Tensor)
