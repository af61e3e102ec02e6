"""The series of studies: what each shows, and which of several the cases have.

Studies of one hospital have the same kinds of series, such as T1 and T2 FLAIR. If each case had its largest one, wards
with other protocols would have other kinds, and a model would learn the kind instead of the finding. So all cases have
the kind that most studies have, unless somebody names another.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Sized
from typing import NamedTuple, TypeVar

from datavector.data.io.dicom import Identity
from datavector.utils.console import format_count, format_list
from datavector.utils.names import plain

LARGE = 0.5  # a series with a smaller share of the pictures of a case's largest one is no choice
SHARED = 3  # patients with one description: what fewer have may be a patient's name, and is in no message
PLANES = ("sagittal", "coronal", "axial")  # by the axis along which the slices lie
STRAIGHT = 0.9  # cosine with an axis, from which on a plane has its name


class Kind(NamedTuple):
    """What a series shows.

    Attributes:
        modality, plane: such as MR and axial; "" if nothing says it.
        name: its description, in the form in which names are compared.
        description: the same as it is written.
    """

    modality: str = ""
    plane: str = ""
    name: str = ""
    description: str = ""

    @classmethod
    def of(cls, header: Identity | None, description: str) -> Kind:
        if header is None:
            return cls(name=plain(description), description=description)
        along = [abs(each) >= STRAIGHT for each in header.normal]
        plane = PLANES[along.index(True)] if any(along) else "oblique" if along else ""
        return cls(header.modality, plane, plain(description), description)

    def __str__(self) -> str:
        return " ".join(filter(None, (self.modality, self.plane, self.description))) or "one that is not named here"

    @property
    def key(self) -> tuple[str, str, str]:
        """The same for all series of a kind."""
        return self[:3]


ALL_VIEWS = Kind(name="views", description="views")  # single pictures of any series

Content = TypeVar("Content", bound=Sized)
Series = Sequence[tuple[Kind, Content]]
"""The series of a case."""


def choose(cases: Sequence[Series[Content]]) -> list[tuple[Kind, Content] | None]:
    """The series that each case has: of the kind that most cases have, then of the kind with most pictures.

    None for a case without any.
    """
    common, pictures = Counter[tuple[str, str, str]](), Counter[tuple[str, str, str]]()
    able = [_large(series) for series in cases]
    for series in able:
        common.update({kind.key for kind, _ in series})
        for kind, own in series:
            pictures[kind.key] += len(own)

    def rank(series: tuple[Kind, Content]) -> tuple[int, int, tuple[str, str, str], int]:
        kind, own = series
        return -common[kind.key], -pictures[kind.key], kind.key, -len(own)

    return [min(series, key=rank, default=None) for series in able]


def _large(series: Series[Content]) -> Series[Content]:
    most = max((len(own) for _, own in series), default=0)
    return [each for each in series if len(each[1]) >= LARGE * most]


def names_of(kinds: Iterable[tuple[object, Kind]]) -> Mapping[tuple[str, str, str], str]:
    """The name of each kind for messages, such as "MR axial T1". Rare descriptions are left out: see SHARED.

    Args:
        kinds: each with its patient.
    """
    found = set(kinds)
    patients = Counter(name for _, name in {(patient, kind.name) for patient, kind in found})
    return {
        kind.key: str(kind if patients[kind.name] >= SHARED else kind._replace(description="")) for _, kind in found
    }


def tell_choice(
    cases: Sequence[Series[Content]], chosen: Sequence[Kind | None], names: Mapping[tuple[str, str, str], str]
) -> list[str]:
    """Sentences on which kinds of series cases have, and which not.

    Args:
        names: of the kinds, as `names_of` returns them.
    """
    several = sum(len(series) > 1 for series in cases)
    taken, left, all_kinds = Counter[str](), Counter[str](), Counter[str]()
    for series, own in zip(cases, chosen, strict=True):
        if own:
            all_kinds[names[own.key]] += 1
        if own and len(series) > 1:
            taken[names[own.key]] += 1
            left.update({names[kind.key] for kind, _ in series} - {names[own.key]})
    said = []
    if several:
        instead = f", not {_counts(left)}" if left else ""
        said.append(
            f"{format_count(several, 'case has', 'cases have')} several series. Taken: {_counts(taken)}{instead}."
        )
    if len(all_kinds) > 1:
        said.append(f"Cases show different kinds of pictures: {_counts(all_kinds)}.")
    return said


def _counts(kinds: Counter[str]) -> str:
    return format_list([f"{name} ({count})" for name, count in kinds.most_common()], 5)
