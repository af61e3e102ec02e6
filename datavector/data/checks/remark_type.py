"""The result of one data check: a message, its severity, and the images that it concerns."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal

from datavector.data.records import ImageRecord
from datavector.errors import DataError
from datavector.utils.console import format_list
from datavector.utils.names import display_name

MAX_PRINTED_EXAMPLES = 3

Severity = Literal["fault", "warning", "note"]
"""A fault stops all work on the data, a warning means worse or less certain results, and a note is for information."""

Verdict = Literal["passed", "passed with warnings", "failed"]


@dataclass(frozen=True)
class Remark:
    """One kind of problem or peculiarity in a dataset.

    Attributes:
        kind: a short category, such as "two labels".
        text: what is wrong, how often, and what to do.
        examples: each is one image, or several that belong together, such as duplicates.
        error: what a fault was made from, if anything.
    """

    severity: Severity
    kind: str
    text: str
    examples: tuple[tuple[ImageRecord, ...], ...] = ()
    error: DataError | None = field(default=None, compare=False)

    @classmethod
    def from_error(cls, error: DataError, kind: str) -> Remark:
        """Create a fault from an error."""
        # Not capitalized, because it may begin with a path.
        return cls("fault", kind, f"{error.message}; {error.remedy}.", error=error)

    def __str__(self) -> str:
        examples = []
        for example in self.examples[:MAX_PRINTED_EXAMPLES]:
            names = [display_name(record.path) for record in example[:MAX_PRINTED_EXAMPLES]]
            if len(example) > MAX_PRINTED_EXAMPLES:
                names.append("...")
            examples.append(" = ".join(names))
        # One empty entry per omitted example, so that `format_list` can count them.
        placeholders = [""] * (len(self.examples) - len(examples))
        return f"{self.text} ({format_list(examples + placeholders, MAX_PRINTED_EXAMPLES)})" if examples else self.text


def compute_verdict(remarks: Iterable[Remark]) -> Verdict:
    """Decide from the remarks whether a dataset is fit for training."""
    severities = {remark.severity for remark in remarks}
    if "fault" in severities:
        return "failed"
    return "passed with warnings" if "warning" in severities else "passed"


def raise_for_faults(remarks: Iterable[Remark]) -> None:
    """Raise DataError for the first fault, so that whatever fails `datavector check` also stops the caller."""
    for remark in remarks:
        if remark.severity == "fault":
            remedy = "`datavector check --write-manifest FILE` names all these images"
            raise remark.error or DataError(str(remark), remedy=remedy)


def severity_for(unusable_count: int, total_count: int, allowed: float) -> Severity:
    """Return "fault" if more than the fraction `allowed` of the images is unusable, else "warning"."""
    return "fault" if unusable_count > allowed * total_count else "warning"
