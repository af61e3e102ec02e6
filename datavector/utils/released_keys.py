"""Translate between the JSON keys of a released format and the names that the code uses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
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
        content = _swap_at(content, path.split(".") if path else [], swaps)
    return content


def _swap_at(node: Any, path: Sequence[str], swaps: Mapping[str, str]) -> Any:
    if isinstance(node, list) and path and path[0] == "*":
        return [_swap_at(item, path[1:], swaps) for item in node]
    if not isinstance(node, Mapping):
        return node
    if not path:
        return {swaps.get(key, key): value for key, value in node.items()}
    return {key: _swap_at(value, path[1:], swaps) if path[0] in ("*", key) else value for key, value in node.items()}
