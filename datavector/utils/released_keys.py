"""Translate between the JSON keys of a released format and the names that the code uses."""

from collections.abc import Mapping
from typing import Any

ReleasedKeys = Mapping[str, Mapping[str, str]]
"""{path of an object: {name in the code: released key}}. In a dotted path, `*` is every item of a list or mapping."""


def swap_keys(content: Any, keys: ReleasedKeys) -> Any:
    """Return `content` with each name in place of its released key, and the other way round.

    Paths are applied in turn, and those that lead nowhere are skipped. Unless a path has a swapped key itself, swapping
    twice restores the content, with its order and all unknown keys.
    """
    for path, released_by_name in keys.items():
        swaps = {**released_by_name, **{key: name for name, key in released_by_name.items()}}
        content = rename_keys(content, path, swaps)
    return content


def rename_keys(node: Any, path: str, names: Mapping[str, str]) -> Any:
    """Return `node` with the keys of the objects at a dotted path replaced by `names`."""
    step, _, rest = path.partition(".")
    if isinstance(node, list) and step == "*":
        return [rename_keys(item, rest, names) for item in node]
    if not isinstance(node, Mapping):
        return node
    if not path:
        return {names.get(key, key): value for key, value in node.items()}
    return {key: rename_keys(value, rest, names) if step in ("*", key) else value for key, value in node.items()}
