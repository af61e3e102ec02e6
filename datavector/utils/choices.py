"""The choices that users type for a base model, and the words under which `base.json` stores them."""

from typing import Literal

PixelTypeChoice = Literal["rgb", "gray", "raw"]
FlipChoice = Literal["none", "horizontal", "both"]
ResizeChoice = Literal["pad", "crop", "stretch"]
TaskChoice = Literal["multiclass", "multilabel"]

STORED_PIXEL_TYPES: dict[str, Literal["colour", "grey", "measured"]] = {
    "rgb": "colour",
    "gray": "grey",
    "raw": "measured",
}
STORED_FLIPS: dict[str, Literal["none", "left-right", "both"]] = {
    "none": "none",
    "horizontal": "left-right",
    "both": "both",
}
