"""A study's predictions as two DICOM objects: a structured report for programs, and a secondary capture for people.

Both are needed, because most viewers do not show a report whose findings have no image coordinates. The report follows
TID 1500. Classes and thresholds have private codes (99DATAVECTOR), since no standard defines any.

The secondary capture is called the page.
"""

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
from pydicom import DataElement, Dataset
from pydicom.sr.codedict import codes
from pydicom.sr.coding import Code
from pydicom.uid import EnhancedSRStorage, SecondaryCaptureImageStorage

from datavector.apps.pacs.copy_patient_attributes import KEYWORDS, copy_identification, placeholder_identification
from datavector.apps.pacs.predictions import SamplePrediction
from datavector.apps.pacs.result_page import THUMBNAIL_SIZE, Block, draw_page
from datavector.apps.pacs.study_spool import ResultRecord
from datavector.artifacts.base_model import Input
from datavector.data import (
    DATAVECTOR_MANUFACTURER,
    PARTIAL_STUDY_CODES,
    ImageRef,
    file_error,
    read_image_pixels,
    read_tags,
)
from datavector.errors import DataErrorCode
from datavector.inference.prediction_types import RawPrediction
from datavector.utils.console import format_list

SCHEME = "99DATAVECTOR"
# SNOMED CT codes.
YES = Code("373066001", "SCT", "Yes")
NO = Code("373067005", "SCT", "No")
UNKNOWN = Code("261665006", "SCT", "Unknown")
REQUIRED_UIDS = ("SOPClassUID", "SOPInstanceUID", "SeriesInstanceUID", "StudyInstanceUID")
DISPLAY_ATTRIBUTES = ("SeriesNumber", "InstanceNumber", "NumberOfFrames", "BurnedInAnnotation")

warnings.filterwarnings("ignore", module="pydicom|highdicom")  # their warnings quote patient data


class Result(NamedTuple):
    """The two objects that are added to a study. The field names are part of file names and UIDs."""

    report: Dataset
    page: Dataset


def build_result(
    samples: Sequence[SamplePrediction],
    input: Input,
    now: datetime,
    request_digest: str = "",
    replaced: Sequence[ResultRecord] = (),
) -> Result:
    """Build the report and the page for a study.

    Args:
        samples: one prediction for a case, or one per image.
        input: the model's input specification.
        now: in UTC. Both objects show it, because a study may get several results.
        request_digest: identifies the input. The same digest and model give the same UIDs, so the PACS stores a
            repeated result only once. If it is empty, the UIDs are random.
        replaced: the study's earlier results that this one replaces, oldest first.
    Raises:
        DataError: a file is not DICOM, or lacks its UIDs.
    """
    headers = {path: _read_header(path) for sample in samples for path, _ in sample.images}
    # The true SOP classes (object types) are replaced while the report is built, and restored afterwards.
    sop_classes = {header.SOPInstanceUID: header.SOPClassUID for header in headers.values()}
    for header in headers.values():
        header.SOPClassUID = SecondaryCaptureImageStorage  # highdicom raises for private and retired SOP classes

    def restore_sop_class(item: Dataset, element: DataElement) -> None:
        if element.keyword == "ReferencedSOPInstanceUID":
            item.ReferencedSOPClassUID = sop_classes[element.value]

    result = Result(_build_report(samples, headers), _build_page(samples, headers, input, now, replaced))
    result.report.walk(restore_sop_class)
    if predecessors := _reference_reports(replaced):
        result.report.PredecessorDocumentsSequence = predecessors
    for kind, dataset in result._asdict().items():
        dataset.SeriesDescription = f"DataVector {now:%Y-%m-%d %H:%M} UTC: research only"
        if request_digest:
            make_repeatable(dataset, now, request_digest, samples[0].prediction["version"], kind)
        source = read_tags(samples[0].images[0][0], KEYWORDS)
        copy_identification(source, dataset)
    return result


def _reference_reports(records: Sequence[ResultRecord]) -> list[Dataset]:
    """Refer to the structured reports of some results, by study, series and instance (PS3.3, table C.17-3)."""
    references = []
    for record in records:
        for sop_class, series_uid, instance_uid in record.objects:
            if sop_class != EnhancedSRStorage:
                continue
            instance = Dataset()
            instance.ReferencedSOPClassUID = sop_class
            instance.ReferencedSOPInstanceUID = instance_uid
            series = Dataset()
            series.SeriesInstanceUID = series_uid
            series.ReferencedSOPSequence = [instance]
            study = Dataset()
            study.StudyInstanceUID = record.study
            study.ReferencedSeriesSequence = [series]
            references.append(study)
    return references


def _describe_replaced(records: Sequence[ResultRecord]) -> str:
    """Name earlier results by the time that their series descriptions have, the latest first."""
    times = [f"{datetime.fromisoformat(record.time):%Y-%m-%d %H:%M} UTC" for record in reversed(records)]
    return f"This replaces the {'results' if len(times) > 1 else 'result'} of {format_list(times)}." if times else ""


def make_repeatable(dataset: Dataset, created: datetime, *names: str) -> None:
    """Derive the UIDs and times of an object from its names, so that a retry sends the same object."""
    dataset.SeriesInstanceUID = _uid(*names, "series")
    dataset.SOPInstanceUID = _uid(*names, "instance")
    dataset.file_meta.MediaStorageSOPInstanceUID = dataset.SOPInstanceUID
    generated = (element for element in dataset.iterall() if element.keyword == "UID")  # tracking and observer UIDs
    for index, element in enumerate(generated):
        element.value = _uid(*names, str(index))
    local = created.astimezone()
    for keyword_template in ("Content{}", "InstanceCreation{}", "{}OfSecondaryCapture"):
        if keyword_template.format("Date") in dataset:
            setattr(dataset, keyword_template.format("Date"), f"{local:%Y%m%d}")
            setattr(dataset, keyword_template.format("Time"), f"{local:%H%M%S}")


def _uid(*names: str) -> str:
    """Derive a UID deterministically from names."""
    return f"2.25.{uuid5(NAMESPACE_OID, ' '.join((SCHEME, *names))).int}"


def _read_header(path: Path) -> Dataset:
    """Read the attributes needed to reference an image, without those that identify the patient.

    Raises:
        DataError: the file is not DICOM, or lacks its UIDs.
    """
    try:
        source = read_tags(path, [*REQUIRED_UIDS, *DISPLAY_ATTRIBUTES])
        header = placeholder_identification()
        for keyword in REQUIRED_UIDS:
            setattr(header, keyword, source[keyword].value)
        for keyword in DISPLAY_ATTRIBUTES:
            with suppress(Exception):  # absent or damaged
                setattr(header, keyword, str(source[keyword].value))
        return header
    except Exception as error:  # not DICOM, or a damaged file: pydicom raises nearly anything
        raise file_error(
            path,
            DataErrorCode.DICOM_NO_STUDY,
            "does not say to which DICOM study it belongs, so that no answer can be written there",
            remedy="give DICOM files with their UIDs",
        ) from error


def read_study_uid(path: Path) -> str:
    """Return a file's StudyInstanceUID. Raise DataError if the file is not DICOM, or lacks its UIDs."""
    return str(_read_header(path).StudyInstanceUID)


def _build_report(samples: Sequence[SamplePrediction], headers: Mapping[Path, Dataset]) -> Dataset:
    model = samples[0].prediction["version"]
    device = DeviceObserverIdentifyingAttributes(
        uid=UID(), name=DATAVECTOR_MANUFACTURER, manufacturer_name=DATAVECTOR_MANUFACTURER, model_name=model
    )
    content = MeasurementReport(
        observation_context=ObservationContext(observer_device_context=ObserverContext(codes.DCM.Device, device)),
        procedure_reported=CodedConcept("363679005", "SCT", "Imaging procedure"),
        imaging_measurements=[group for sample in samples for group in _measurement_groups(sample, headers)],
        title=codes.DCM.ImagingMeasurementReport,
    )
    return EnhancedSR(
        evidence=[*headers.values()],
        content=content[0],
        **common_attributes(model, series=9001),
        is_complete=True,
        is_verified=False,
    )


def _measurement_groups(
    sample: SamplePrediction, headers: Mapping[Path, Dataset]
) -> list[MeasurementsAndQualitativeEvaluations]:
    """Build one group per class, with its decisive image. An error or OOD input gives one group without scores."""
    prediction = sample.prediction
    use = _private_code("research", "Research only, no medical device")
    ood_code = {True: YES, False: NO, None: UNKNOWN}[None if "error" in prediction else prediction["is_ood"]]
    common_evaluations = [
        QualitativeEvaluation(_private_code("use", "Use of this answer"), use),
        QualitativeEvaluation(_private_code("unfamiliar", "Unlike all that the model knows"), ood_code),
    ]
    warning_codes = {warning["code"] for warning in sample.input_warnings}
    common_evaluations += [
        QualitativeEvaluation(_private_code("input warning", "Input warning"), _private_code(code, code))
        for code in sorted(warning_codes)
    ]
    if warning_codes.intersection(PARTIAL_STUDY_CODES):
        common_evaluations.append(QualitativeEvaluation(_private_code("partial", "Partial study"), YES))

    def build_group(name: str, image: ImageRef, **content: Any) -> MeasurementsAndQualitativeEvaluations:
        path, frame = image
        source = headers[path].SOPClassUID, headers[path].SOPInstanceUID, [frame] if frame else None
        return MeasurementsAndQualitativeEvaluations(
            tracking_identifier=TrackingIdentifier(UID(), name[:64]),
            finding_type=_private_code("answer", "Answer of a program, confirmed by nobody"),
            algorithm_id=AlgorithmIdentification(DATAVECTOR_MANUFACTURER, prediction["version"][:64]),
            source_images=[SourceImageForMeasurementGroup(*source)],
            **content,
        )

    if "error" in prediction:
        common_evaluations[1] = QualitativeEvaluation(
            _private_code("error", "No answer"), _private_code(prediction["error"], prediction["error"])
        )
    if "error" in prediction or prediction["is_ood"]:
        return [build_group("no answer", sample.images[0], qualitative_evaluations=common_evaluations)]
    none_reached = UNKNOWN if warning_codes else NO  # doubtful input rules nothing out
    groups = []
    for label, score in prediction["probabilities"].items():
        measurements = [
            Measurement(_private_code(f"score {label}", f"Score for {label}"), round(score, 4), codes.UCUM.NoUnits)
        ]
        if (calibrated := (prediction["calibrated"] or {}).get(label)) is not None:
            name = _private_code(f"calibrated {label}", f"Share with such a score who have {label}")
            measurements.append(Measurement(name, round(calibrated, 4), codes.UCUM.NoUnits))
        names = _reached_thresholds(prediction, label)
        reaches_code = _private_code(f"reaches {label}", f"Reaches a threshold for {label}")
        threshold_codes: Sequence[Code | CodedConcept] = [UNKNOWN]
        if names is not None:
            threshold_codes = [_private_code(name, name) for name in names] or [none_reached]
        evaluations = [
            *common_evaluations,
            *(QualitativeEvaluation(reaches_code, answer) for answer in threshold_codes),
        ]
        if label in prediction.get("untrained", ()):
            evaluations.append(QualitativeEvaluation(_private_code("untrained", "Not trained, never predicted"), YES))
        groups.append(
            build_group(
                label, sample.decisive_image(label), measurements=measurements, qualitative_evaluations=evaluations
            )
        )
    return groups


def _reached_thresholds(prediction: RawPrediction, label: str) -> Sequence[str] | None:
    """Return the names of the reached thresholds; None if the class has no thresholds yet."""
    return None if prediction["above"] is None else prediction["above"].get(label, ())


def _private_code(name: str, meaning: str) -> CodedConcept:
    """Create a private code, whose value depends only on `name`, not on the model.

    DICOM limits a code's value to 16 characters, and its meaning, like other short texts, to 64.
    """
    return CodedConcept(hashlib.sha256(name.encode()).hexdigest()[:16], SCHEME, meaning[:64])


def _build_page(
    samples: Sequence[SamplePrediction],
    headers: Mapping[Path, Dataset],
    input: Input,
    now: datetime,
    replaced: Sequence[ResultRecord],
) -> Dataset:
    blocks = []
    notes = []
    for sample in samples:
        (path, frame) = sample.images[0]
        thumbnail = np.zeros((3, THUMBNAIL_SIZE, THUMBNAIL_SIZE), np.uint8)
        if "error" not in sample.prediction:
            # Everyone who may open the study sees the page, so it has only summaries: details name files.
            notes += [note.summary for note in sample.prediction.get("left_out", ())]
            scores = sample.prediction["probabilities"]
            if not sample.prediction["is_ood"]:
                path, frame = sample.decisive_image(max(scores, key=scores.__getitem__))
            thumbnail = read_image_pixels(path, frame, replace(input, size=THUMBNAIL_SIZE))
        position = _describe_position(headers[path], frame)
        blocks.append(Block(sample.prediction, thumbnail, position, sample.headline, sample.decisions))
    model = samples[0].prediction["version"]
    intended_use = max(sample.intended_use for sample in samples)  # a sample without a prediction has none
    warning = max(sample.warning for sample in samples)
    replacement = _describe_replaced(replaced)
    pixels = draw_page(model, now, blocks, notes, intended_use, [replacement, warning])
    page = make_page(next(iter(headers.values())), pixels, model)
    if replacement:
        page.ImageComments = replacement
    if any(header.get("BurnedInAnnotation") != "NO" for header in headers.values()):
        page.BurnedInAnnotation = "YES"  # the source images may show the patient's name
    return page


def common_attributes(model: str, *, series: int) -> dict[str, Any]:
    """Return the highdicom arguments that all result objects share. Each object gets a new series.

    `model` is the model's version. `series` is the SeriesNumber; callers use 9001 and up, so that viewers list results
    after the scanner's series.
    """
    return {
        "series_instance_uid": UID(),
        "series_number": series,
        "sop_instance_uid": UID(),
        "instance_number": 1,
        "manufacturer": DATAVECTOR_MANUFACTURER,
        "manufacturer_model_name": model[:64],
        "software_versions": version("datavector"),
    }


def make_page(study: Dataset, pixels: NDArray[np.uint8], model: str) -> Dataset:
    """Wrap a rendered page as a secondary capture of a study."""
    page = SCImage.from_ref_dataset(
        study,
        np.ascontiguousarray(pixels),
        photometric_interpretation="RGB",
        coordinate_system="PATIENT",
        **common_attributes(model, series=9002),
        patient_orientation=("L", "P"),  # highdicom requires one; it is cleared below
    )
    page.PatientOrientation = []
    page.Laterality = ""  # a page has no sides
    page.BurnedInAnnotation = "NO"
    return page


def _describe_position(header: Dataset, frame: int) -> str:
    """Describe an image by the numbers that viewers show."""
    series = header.get("SeriesNumber")
    number = header.get("InstanceNumber")
    numbers = {"series": series, "image": number, "frame": frame}
    return ", ".join(f"{name} {value}" for name, value in numbers.items() if value) or "the image shown"
