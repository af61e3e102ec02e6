"""The formats of `release.json`, and the adapter that gives each of them today's keys and threshold names.

A stored release is signed, so it is upgraded in memory. `datavector.release.graph.load` does the same for its graph.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from datavector.artifacts.base_formats import upgrade_legacy_input
from datavector.errors import ReleaseError
from datavector.release.schema import RELEASED_KEYS, ReleaseInfo
from datavector.utils.console import format_list
from datavector.utils.fs import reject_newer_format
from datavector.utils.released_keys import rename_keys, swap_keys

RELEASE_FORMAT = "datavector-release/7"
FIRST_READER = "0.23.0"  # the version of DataVector that older ones ask for
FIRST_FORMAT = "datavector-release/2"
READABLE_FORMATS = (FIRST_FORMAT, *(f"datavector-release/{number}" for number in (4, 5, 6)), RELEASE_FORMAT)

# Formats up to 6 have these names, alone or behind today's, which they then replace: in some releases, only they are
# in the ascending order that decisions need.
THRESHOLD_NAMES = {"screening": "sensitivity95", "confirming": "specificity90"}
THRESHOLD_PATHS = (
    "evaluation.byClass.*.points",
    "evaluation.hospitals.*.byClass.*.points",
    "evaluation.site.points.*",
)


def parse_description(text: str | bytes) -> Any:
    """Parse `release.json` or a model's doc string, and give its keys the names of `ReleaseInfo`."""
    return with_threshold_names(swap_keys(json.loads(text), RELEASED_KEYS))


def with_released_keys(description: Mapping[str, object]) -> dict[str, Any]:
    """Return what is stored for `parse_description`."""
    return dict(swap_keys(description, RELEASED_KEYS))


def with_threshold_names(description: Any) -> Any:
    """Return a description in which each threshold occurs once, under today's name."""
    for path in THRESHOLD_PATHS:
        description = rename_keys(description, path, THRESHOLD_NAMES)
    return description


def upgrade_description(description: ReleaseInfo, file: Path) -> ReleaseInfo:
    """Complete a parsed `release.json`. Raise ReleaseError if this software does not read its format."""
    file_format = description.get("format")
    if file_format not in READABLE_FORMATS:
        reject_newer_format(file, description, RELEASE_FORMAT, ReleaseError)
        raise ReleaseError(
            f"{file} has the format {file_format!r}, and this software reads {', '.join(READABLE_FORMATS)}",
            remedy="fetch the release again",
        )
    if file_format == FIRST_FORMAT:
        return {**description, "input": upgrade_legacy_input(description["input"])}
    return description


def describe_head(head: Mapping[str, Any]) -> str:
    """Say how a release's head was obtained. Formats up to 6 can have other origins than `HeadOrigin`, and a note."""

    def with_shares(key: str) -> str:
        return format_list([f"{name} ({100 * share:.0f} % of the weight)" for name, share in head[key].items()], 25)

    text = "fitted on the aggregator's reference set" if head["kind"] == "site" else "merged, and not adapted"
    if head["kind"] == "hospitals":
        text = f"fitted on feature statistics of {head['images']} images of {with_shares('hospitals')}"
        if head.get("guests"):
            text += f", and on differentially private statistics of guests: {with_shares('guests')}"
        text += "; any other weight is the aggregator's reference set"
    return f"{text}; {head['note']}" if head.get("note") else text


def has_renderable_results(description: ReleaseInfo) -> bool:
    """Whether pages can be rendered from the description. The first format lacks the figures, and keeps its pages."""
    return description["format"] != FIRST_FORMAT
