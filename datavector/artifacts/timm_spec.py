"""What `base.json` records about a timm backbone, so that another machine can rebuild the same network.

This module needs neither torch nor timm: the aggregator reads base models, but never builds them.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

TIMM_PREFIX = "timm/"
VERSION_PATTERN = re.compile(r"[\w.+]{1,40}", re.ASCII)  # messages quote the version in a command to run

ModelArguments = Mapping[str, Any]


def is_timm(architecture: str) -> bool:
    """Return True for an architecture of the form timm/NAME."""
    return architecture.startswith(TIMM_PREFIX)


@dataclass(frozen=True)
class TimmSpec:
    """The `timm` object of `base.json`. The field names are its keys. Do not rename them.

    Attributes:
        version: the version of timm that created the base model.
        arguments: keyword arguments of `timm.create_model`. They are untrusted until
            `datavector.backbones.timm_arguments` has checked them.
        probe_features: a sample of the backbone's features for synthetic images, with the base model's weights.
    """

    version: str
    arguments: ModelArguments
    probe_features: tuple[float, ...]

    @classmethod
    def parse(cls, content: Mapping[str, Any]) -> TimmSpec:
        """Create a spec from its JSON form.

        Raises:
            KeyError, TypeError, ValueError: a field is missing or invalid.
        """
        version = content["version"]
        if not VERSION_PATTERN.fullmatch(version):
            raise ValueError("timm.version is not a version number")
        probe_features = tuple(float(value) for value in content["probe_features"])
        return cls(version, dict(content["arguments"]), probe_features)

    def dump(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {"version": self.version, "arguments": dict(self.arguments), "probe_features": list(self.probe_features)}
