"""The keyword arguments of `simulate` that have two names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from datavector.errors import UsageError
from datavector.utils.choices import STORED_FLIPS, STORED_PIXEL_TYPES

OLD_KEYWORDS = {
    "dirichlet_alpha": "skew",
    "flip": "mirror",
    "images_per_case": "pictures",
    "pixel_type": "values",
    "reference_images": "aggregator_images",
    "resize_mode": "fit",
    "task": "labels",
    "trainable_blocks": "blocks",
}
_STORED_CHOICES: Mapping[str, Mapping[str, str]] = {
    "flip": STORED_FLIPS,
    "pixel_type": STORED_PIXEL_TYPES,
    "task": {"multiclass": "one", "multilabel": "multilabel"},
}


def either_name(name: str, value: Any, old_value: Any, old_default: object = None) -> Any:
    """Return the value that an argument has under either name, in the words that files store."""
    if value is None:
        return old_value
    if choices := _STORED_CHOICES.get(name):
        if value not in choices:
            raise UsageError(f"{name} is {value!r}", remedy=f"give one of {', '.join(choices)}")
        value = choices[value]
    if old_value not in (old_default, value):
        raise UsageError(f"{name} differs from its old name {OLD_KEYWORDS[name]}", remedy=f"give only {name}")
    return value


def network_options(options: Mapping[str, Any], **renamed: object) -> Any:
    """Return the `NetworkOptions`, with the `renamed` ones under the keys of `base.json`."""
    given = {name: value for name, value in renamed.items() if value is not None}
    stored = {
        OLD_KEYWORDS[name]: either_name(name, value, options.get(OLD_KEYWORDS[name])) for name, value in given.items()
    }
    return {**options, **stored}


def current_flag(keyword: str) -> str:
    name = next((new for new, old in OLD_KEYWORDS.items() if old == keyword), keyword)
    flag = f"--{name.replace('_', '-')}"
    return f"{flag} (old name: {OLD_KEYWORDS[name]})" if name in OLD_KEYWORDS else flag
