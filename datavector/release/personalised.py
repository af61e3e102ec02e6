"""What clients know of a hospital's personalised model. `datavector.personalisation` builds it."""

import re
from collections.abc import Mapping, Sequence
from math import log

PERSONALISED_FOLDER = "personalised"  # in an agent's state folder; `serve` can follow it
SIGNER_FILE = "signer.crt"  # in that folder: the certificate of the key with which the agent signs
PRIVACY_WARNING = "This personalised model reveals who was a patient: keep it inside the hospital."

# A model is served under the part of its version before the last hyphen, so the suffix has none.
_SUFFIX = re.compile(r"\.[0-9a-f]{8}$")


def personalised_version(release: str, digest: str) -> str:
    return f"{release}.{digest[:8]}"


def release_of(version: str) -> str:
    """Return the aggregator's release behind a version, which is that version unless it is personalised."""
    return _SUFFIX.sub("", version)


def is_personalised(version: str) -> bool:
    return release_of(version) != version


def log_factors(odds_factors: Mapping[str, float], labels: Sequence[str]) -> list[float]:
    """Return what the model adds to each label's logit, from `oddsFactors` of its description."""
    return [log(odds_factors.get(label, 1)) for label in labels]
