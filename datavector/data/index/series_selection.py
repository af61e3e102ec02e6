"""Classify the series of each study, and select the one that represents its case.

A hospital's studies share the same kinds of series, such as T1 and T2 FLAIR. If each case used its largest series,
wards with different protocols would contribute different kinds, and a model could learn the kind instead of the
finding. All cases therefore use the most common kind, unless the user names another.

Projection views are images that are not slices, such as X-rays.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Sized
from typing import NamedTuple

from datavector.data.io.dicom import DicomInfo
from datavector.utils.console import format_count, format_list
from datavector.utils.names import fold_case

MIN_RELATIVE_SERIES_SIZE = 0.5  # series smaller than this fraction of a case's largest one are never selected
MIN_PATIENTS_TO_QUOTE = 3  # a rarer description may contain a patient's name, so messages omit it
PLANES = ("sagittal", "coronal", "axial")  # by the axis of the slice normal
MIN_AXIS_COSINE = 0.9  # a plane whose normal is further from every axis is oblique


class SeriesKind(NamedTuple):
    """The type of a series.

    Attributes:
        modality: such as MR; "" if unknown.
        plane: such as axial; "" if unknown.
        name: the SeriesDescription, normalized for comparison.
        description: the SeriesDescription as written.
    """

    modality: str = ""
    plane: str = ""
    name: str = ""
    description: str = ""

    @classmethod
    def from_header(cls, header: DicomInfo | None, description: str) -> SeriesKind:
        if header is None:
            return cls(name=fold_case(description), description=description)
        is_along_axis = [abs(component) >= MIN_AXIS_COSINE for component in header.normal]
        plane = "oblique" if header.normal else ""
        if any(is_along_axis):
            plane = PLANES[is_along_axis.index(True)]
        return cls(header.modality, plane, fold_case(description), description)

    def __str__(self) -> str:
        return " ".join(filter(None, (self.modality, self.plane, self.description))) or "one that is not named here"

    @property
    def key(self) -> tuple[str, str, str]:
        """The identity of the kind, which ignores how the description is spelled."""
        return self[:3]


VIEWS_KIND = SeriesKind(name="views", description="views")  # the projection views of all series together

type CaseSeries[Content: Sized] = Sequence[tuple[SeriesKind, Content]]
"""The series of one case, each with its kind. Of their images, only the number matters here."""


def select_series[Content: Sized](cases: Sequence[CaseSeries[Content]]) -> list[tuple[SeriesKind, Content] | None]:
    """Select a series for each case: the kind that most cases have, then the kind with the most images.

    A case without any series gets None.
    """
    case_counts = Counter[tuple[str, str, str]]()
    image_counts = Counter[tuple[str, str, str]]()
    eligible = [_drop_small_series(series) for series in cases]
    for series in eligible:
        case_counts.update({kind.key for kind, _ in series})
        for kind, content in series:
            image_counts[kind.key] += len(content)

    def rank(series: tuple[SeriesKind, Content]) -> tuple[int, int, tuple[str, str, str], int]:
        kind, content = series
        return -case_counts[kind.key], -image_counts[kind.key], kind.key, -len(content)

    return [min(series, key=rank, default=None) for series in eligible]


def _drop_small_series[Content: Sized](series: CaseSeries[Content]) -> CaseSeries[Content]:
    largest = max((len(content) for _, content in series), default=0)
    return [(kind, content) for kind, content in series if len(content) >= MIN_RELATIVE_SERIES_SIZE * largest]


def name_series_kinds(kinds: Iterable[tuple[object, SeriesKind]]) -> Mapping[tuple[str, str, str], str]:
    """Name each kind for messages, such as "MR axial T1". Rare descriptions are omitted, as they may name a patient.

    Args:
        kinds: pairs of a patient and the kind of one of their series.
    """
    distinct = set(kinds)
    patient_counts = Counter(name for _, name in {(patient, kind.name) for patient, kind in distinct})
    return {
        kind.key: str(kind if patient_counts[kind.name] >= MIN_PATIENTS_TO_QUOTE else kind._replace(description=""))
        for _, kind in distinct
    }


def describe_series_selection[Content: Sized](
    cases: Sequence[CaseSeries[Content]], chosen: Sequence[SeriesKind | None], names: Mapping[tuple[str, str, str], str]
) -> list[str]:
    """Return notes on which kinds of series were selected and which were not.

    Args:
        chosen: the selected kind of each case.
        names: the display name of each kind, by its key.
    """
    multi_series_count = sum(len(series) > 1 for series in cases)
    selected = Counter[str]()
    rejected = Counter[str]()
    all_kinds = Counter[str]()
    for series, chosen_kind in zip(cases, chosen, strict=True):
        if chosen_kind:
            all_kinds[names[chosen_kind.key]] += 1
        if chosen_kind and len(series) > 1:
            selected[names[chosen_kind.key]] += 1
            rejected.update({names[kind.key] for kind, _ in series} - {names[chosen_kind.key]})
    notes = []
    if multi_series_count:
        instead = f", not {_format_counts(rejected)}" if rejected else ""
        notes.append(
            f"{format_count(multi_series_count, 'case has', 'cases have')} several series. Taken: "
            f"{_format_counts(selected)}{instead}."
        )
    if len(all_kinds) > 1:
        notes.append(f"Cases show different kinds of images: {_format_counts(all_kinds)}.")
    return notes


def _format_counts(kinds: Counter[str]) -> str:
    return format_list([f"{name} ({count})" for name, count in kinds.most_common()], 5)
