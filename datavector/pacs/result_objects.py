"""A model's answer about a study as two DICOM objects: a report for programs, and a page for people.

Both are needed: most viewers show no report whose findings have no place in the picture. The report follows TID 1500.
Its codes for classes and thresholds are our own (99DATAVECTOR), as no standard has any.
"""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple
from uuid import NAMESPACE_OID, uuid5

import numpy as np
from highdicom import UID
from highdicom.sc import SCImage
from highdicom.sr import (
    AlgorithmIdentification,
    CodedConcept,
    DeviceObserverIdentifyingAttributes,
    EnhancedSR,
    Measurement,
    MeasurementReport,
    MeasurementsAndQualitativeEvaluations,
    ObservationContext,
    ObserverContext,
    QualitativeEvaluation,
    SourceImageForMeasurementGroup,
    TrackingIdentifier,
)
from numpy.typing import NDArray
from pydicom import DataElement, Dataset, dcmread
from pydicom.sr.codedict import codes
from pydicom.sr.coding import Code
from pydicom.uid import SecondaryCaptureImageStorage

from datavector.artifacts.base_model import Input
from datavector.data import MAKER, Images, Picture, Record, file_error
from datavector.errors import DataErrorCode
from datavector.pacs.patient_identification import KEYWORDS, copy_identification, placeholder_identification
from datavector.pacs.predictions import Asked
from datavector.pacs.result_page import PICTURE, Block, draw_page, thresholds

SCHEME = "99DATAVECTOR"
YES, NO = Code("373066001", "SCT", "Yes"), Code("373067005", "SCT", "No")
UNKNOWN = Code("261665006", "SCT", "Unknown")
NEEDED = ("SOPClassUID", "SOPInstanceUID", "SeriesInstanceUID", "StudyInstanceUID")
SHOWN = ("SeriesNumber", "InstanceNumber", "NumberOfFrames", "BurnedInAnnotation")

warnings.filterwarnings("ignore", module="pydicom|highdicom")  # which quote headers


class Result(NamedTuple):
    """What is written into a study."""

    report: Dataset
    page: Dataset


def write_result(asked: Sequence[Asked], input: Input, now: datetime, name: str = "", partial: str = "") -> Result:
    """The report and the page about a study.

    Args:
        asked: one answer about a case, or one about each picture.
        input: how the model sees images.
        now: in UTC. Both say it, as a study may get several answers.
        name: of what was asked. Written again for the same model, both objects have the same UIDs, so that an archive
            has them once. Without a name these are new.
        partial: a sentence on why the answer may rest on a part of the study; "" if nothing suggests that.
    Raises:
        DataError: a file is no DICOM, or says not to which study it belongs.
    """
    headers = {path: _header(path) for each in asked for path, _ in each.pictures}
    kinds = {header.SOPInstanceUID: header.SOPClassUID for header in headers.values()}
    for header in headers.values():
        header.SOPClassUID = SecondaryCaptureImageStorage  # highdicom raises for private and retired kinds

    def put_back(item: Dataset, element: DataElement) -> None:
        if element.keyword == "ReferencedSOPInstanceUID":
            item.ReferencedSOPClassUID = kinds[element.value]

    result = Result(_report(asked, headers, partial=bool(partial)), _page(asked, headers, input, now, partial))
    result.report.walk(put_back)
    for kind, dataset in result._asdict().items():
        dataset.SeriesDescription = f"DataVector {now:%Y-%m-%d %H:%M} UTC: research only"
        if name:
            make_repeatable(dataset, now, name, asked[0].said["version"], kind)
        source = dcmread(asked[0].pictures[0][0], force=True, stop_before_pixels=True, specific_tags=list(KEYWORDS))
        copy_identification(source, dataset)
    return result


def make_repeatable(dataset: Dataset, created: datetime, *names: str) -> None:
    """Derive the UIDs and times of an object from its names, so that a retry sends the same object."""
    dataset.SeriesInstanceUID = _uid(*names, "series")
    dataset.SOPInstanceUID = _uid(*names, "instance")
    dataset.file_meta.MediaStorageSOPInstanceUID = dataset.SOPInstanceUID
    generated = (element for element in dataset.iterall() if element.keyword == "UID")  # of tracking and the observer
    for index, element in enumerate(generated):
        element.value = _uid(*names, str(index))
    local = created.astimezone()
    for prefix in ("Content{}", "InstanceCreation{}", "{}OfSecondaryCapture"):
        if prefix.format("Date") in dataset:
            setattr(dataset, prefix.format("Date"), f"{local:%Y%m%d}")
            setattr(dataset, prefix.format("Time"), f"{local:%H%M%S}")


def _uid(*names: str) -> str:
    """The same UID for the same names."""
    return f"2.25.{uuid5(NAMESPACE_OID, ' '.join((SCHEME, *names))).int}"


def _header(path: Path) -> Dataset:
    """What a file says of itself, without its patient.

    Raises:
        DataError: it does not say to which study it belongs.
    """
    try:
        given = dcmread(path, force=True, stop_before_pixels=True, specific_tags=[*NEEDED, *SHOWN])
        header = placeholder_identification()
        for name in NEEDED:
            setattr(header, name, given[name].value)
        for name in SHOWN:
            with suppress(Exception):  # absent or damaged
                setattr(header, name, str(given[name].value))
        return header
    except Exception as error:  # no DICOM, or a damaged file: pydicom raises nearly anything
        raise file_error(
            path,
            DataErrorCode.DICOM_NO_STUDY,
            "does not say to which DICOM study it belongs, so that no answer can be written there",
            remedy="give DICOM files with their UIDs",
        ) from error


def study_of(path: Path) -> str:
    """The UID of a file's study; raises a DataError as `write_result` does."""
    return str(_header(path).StudyInstanceUID)


def _report(asked: Sequence[Asked], headers: Mapping[Path, Dataset], *, partial: bool) -> Dataset:
    model = asked[0].said["version"]
    device = DeviceObserverIdentifyingAttributes(uid=UID(), name=MAKER, manufacturer_name=MAKER, model_name=model)
    content = MeasurementReport(
        observation_context=ObservationContext(observer_device_context=ObserverContext(codes.DCM.Device, device)),
        procedure_reported=CodedConcept("363679005", "SCT", "Imaging procedure"),
        imaging_measurements=[group for each in asked for group in _groups(each, headers, partial=partial)],
        title=codes.DCM.ImagingMeasurementReport,
    )
    return EnhancedSR(
        evidence=[*headers.values()],
        content=content[0],
        **made(model, series=9001),
        is_complete=True,
        is_verified=False,
    )


def _groups(
    asked: Asked, headers: Mapping[Path, Dataset], *, partial: bool
) -> list[MeasurementsAndQualitativeEvaluations]:
    """A group for each class, with the picture that decided about it. Of an unfamiliar study only that is said."""
    said, use = asked.said, _code("research", "Research only, no medical device")
    unfamiliar = {True: YES, False: NO, None: UNKNOWN}[None if "error" in said else said["unfamiliar"]]
    about = [
        QualitativeEvaluation(_code("use", "Use of this answer"), use),
        QualitativeEvaluation(_code("unfamiliar", "Unlike all that the model knows"), unfamiliar),
    ]
    if partial:
        about.append(QualitativeEvaluation(_code("partial", "Partial study"), YES))

    def group(name: str, picture: Picture, **found: Any) -> MeasurementsAndQualitativeEvaluations:
        path, frame = picture
        source = headers[path].SOPClassUID, headers[path].SOPInstanceUID, [frame] if frame else None
        return MeasurementsAndQualitativeEvaluations(
            tracking_identifier=TrackingIdentifier(UID(), name[:64]),
            finding_type=_code("answer", "Answer of a program, confirmed by nobody"),
            algorithm_id=AlgorithmIdentification(MAKER, said["version"][:64]),
            source_images=[SourceImageForMeasurementGroup(*source)],
            **found,
        )

    if "error" in said:
        about[1] = QualitativeEvaluation(_code("error", "No answer"), _code(said["error"], said["error"]))
    if "error" in said or said["unfamiliar"]:
        return [group("no answer", asked.pictures[0], qualitative_evaluations=about)]
    found = []
    for label, score in said["probabilities"].items():
        measured = [Measurement(_code(f"score {label}", f"Score for {label}"), round(score, 4), codes.UCUM.NoUnits)]
        if (known := (said["calibrated"] or {}).get(label)) is not None:
            name = _code(f"calibrated {label}", f"Share with such a score who have {label}")
            measured.append(Measurement(name, round(known, 4), codes.UCUM.NoUnits))
        names, reaches = thresholds(said, label), _code(f"reaches {label}", f"Reaches a threshold for {label}")
        answers: Sequence[Code | CodedConcept]
        answers = [UNKNOWN] if names is None else [_code(name, name) for name in names] or [NO]
        evaluations = [*about, *(QualitativeEvaluation(reaches, answer) for answer in answers)]
        found.append(group(label, asked.decisive(label), measurements=measured, qualitative_evaluations=evaluations))
    return found


def _code(name: str, meaning: str) -> CodedConcept:
    """A code of our own: the same for the same name, whatever the model."""
    return CodedConcept(hashlib.sha256(name.encode()).hexdigest()[:16], SCHEME, meaning[:64])


def _page(
    asked: Sequence[Asked], headers: Mapping[Path, Dataset], input: Input, now: datetime, partial: str
) -> Dataset:
    blocks = []
    notes = []
    for each in asked:
        (path, frame), seen = each.pictures[0], np.zeros((3, PICTURE, PICTURE), np.uint8)
        if "error" not in each.said:
            # Everyone who may open the study sees the page, so it has only summaries: details name files.
            notes += [note.summary for note in each.said.get("left_out", ())]
            scores = each.said["probabilities"]
            if not each.said["unfamiliar"]:
                path, frame = each.decisive(max(scores, key=scores.__getitem__))
            seen = Images([Record(path, (), frame=frame)]).case(replace(input, size=PICTURE)).seen[0]
        blocks.append(Block(each.said, seen, _place(headers[path], frame)))
    model = asked[0].said["version"]
    page = make_page(next(iter(headers.values())), draw_page(model, now, blocks, notes, partial), model)
    if any(header.get("BurnedInAnnotation") != "NO" for header in headers.values()):
        page.BurnedInAnnotation = "YES"  # it shows pictures that may name the patient
    return page


def made(model: str, *, series: int) -> dict[str, Any]:
    """What each of our objects says of itself, as highdicom's classes take it. It has a series of its own."""
    return {
        "series_instance_uid": UID(),
        "series_number": series,
        "sop_instance_uid": UID(),
        "instance_number": 1,
        "manufacturer": MAKER,
        "manufacturer_model_name": model[:64],
        "software_versions": version("datavector"),
    }


def make_page(study: Dataset, pixels: NDArray[np.uint8], model: str) -> Dataset:
    """A page as a picture of a study."""
    page = SCImage.from_ref_dataset(
        study,
        np.ascontiguousarray(pixels),
        photometric_interpretation="RGB",
        bits_allocated=8,
        coordinate_system="PATIENT",
        **made(model, series=9002),
        patient_orientation=("L", "P"),
    )
    page.PatientOrientation, page.Laterality = [], ""  # a page has no sides
    page.BurnedInAnnotation = "NO"
    return page


def _place(header: Dataset, frame: int) -> str:
    """The picture, as viewers number it."""
    series, number = header.get("SeriesNumber"), header.get("InstanceNumber")
    found = (
        [f"series {series}"] * bool(series) + [f"picture {number}"] * bool(number) + [f"frame {frame}"] * bool(frame)
    )
    return ", ".join(found) or "the picture shown"
