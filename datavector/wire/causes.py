"""The fixed causes that an agent gives for declined or failed work. An error's message can name a patient's file."""

import re
from enum import StrEnum

SETTING = re.compile(r"(?:data|training|evaluation|privacy)\.[a-z_]{1,40}")


class Cause(StrEnum):
    """The causes besides the settings that switch work off, which are sent by name. The values are protocol."""

    TOO_FAR = "privacy.max_update_norm_ratio"
    OTHER_BASE = "another base model"
    INVALID_REQUEST = "an invalid request"
    IMAGES = "its images"
    TOO_FEW = "too few images"
    TOO_LARGE = "too large a report"
    NOT_REJOINED = "it has yet to rejoin"
    DISK = "a full or failing disk"
    GPU = "a busy GPU"
    AGGREGATOR = "the aggregator's answer"
    WITHDRAWAL = "its withdrawal"
    OTHER = "see its log"


def read_cause(text: str) -> str:
    """Return a `Cause`, a setting's name, or "" for none.

    No other text passes, because every hospital can read the policy's status.
    """
    is_known = not text or text in tuple(Cause) or SETTING.fullmatch(text)
    return text if is_known else Cause.OTHER.value
