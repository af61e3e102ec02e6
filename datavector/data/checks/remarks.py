"""A remark: a sentence about a hospital's images, how serious it is, and which images it means."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from datavector.data.records import Record
from datavector.errors import DataError
from datavector.utils.console import format_list
from datavector.utils.names import called

EXAMPLES = 3  # examples that are printed with a remark

Weight = Literal["fault", "warning", "note"]
"""A fault keeps images from training, a warning makes results worse or less certain, a note is good to know."""

Verdict = Literal["fit", "fit with warnings", "not fit"]


@dataclass(frozen=True)
class Remark:
    """One kind of thing that is wrong or unusual.

    Attributes:
        kind: one to three words, such as "two labels".
        text: what is wrong, how often, and what to do.
        examples: the images: one in each example, or several that belong together, such as the copies of a picture.
    """

    weight: Weight
    kind: str
    text: str
    examples: tuple[tuple[Record, ...], ...] = ()

    @classmethod
    def of(cls, error: DataError, kind: str) -> Remark:
        """An error as a fault."""
        return cls("fault", kind, f"{error.message}; {error.remedy}.")  # it may begin with a path

    def __str__(self) -> str:
        examples = [
            " = ".join(called(record.path) for record in example[:EXAMPLES]) + " = ..." * (len(example) > EXAMPLES)
            for example in self.examples[:EXAMPLES]
        ]
        more = [""] * (len(self.examples) - len(examples))
        return f"{self.text} ({format_list(examples + more, EXAMPLES)})" if examples else self.text


def verdict(remarks: Iterable[Remark]) -> Verdict:
    """The verdict on images with these remarks: fit for training or not."""
    weights = {remark.weight for remark in remarks}
    if "fault" in weights:
        return "not fit"
    return "fit with warnings" if "warning" in weights else "fit"


def weigh(unusable: int, images: int, allowed: float) -> Weight:
    """A fault if more than the share `allowed` of all images is unusable, else a warning."""
    return "fault" if unusable > allowed * images else "warning"
