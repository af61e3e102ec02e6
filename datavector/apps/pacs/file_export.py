"""Writes the predictions of `datavector predict --dicom` as DICOM files, two per study."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from datavector.apps.pacs.predictions import SamplePrediction
from datavector.apps.pacs.result_objects import build_result, read_study_uid
from datavector.apps.pacs.study_completeness import read_images
from datavector.apps.pacs.study_spool import ResultLog, ResultRecord, digest, object_uids
from datavector.inference.predict import Model
from datavector.inference.prediction_types import FailedPrediction, RawPrediction


def export_predictions(
    folder: Path, predictions: Iterable[RawPrediction | FailedPrediction], model: Model
) -> list[Path]:
    """Write a report and a page for each study, and record them in `results.jsonl`.

    An image that failed only marks the others of its study as partial.

    Raises:
        DataError: a prediction is for files that are not DICOM.
    """
    folder.mkdir(parents=True, exist_ok=True)
    studies = defaultdict[str, list[SamplePrediction]](list)
    failures = Counter[str]()
    written = list[Path]()
    for prediction in predictions:
        if "error" in prediction:
            with suppress(Exception):  # not DICOM, or too damaged to name its study
                failures.update(map(read_study_uid, read_images([Path(prediction["image"])])))
        else:
            images = [(Path(image["image"]), image["frame"]) for image in prediction.get("images", [])]
            sample = SamplePrediction.of(prediction, images or [(Path(prediction["image"]), 0)], model)
            studies[read_study_uid(sample.images[0][0])].append(sample)
    for study, samples in studies.items():
        now = datetime.now(UTC)
        marked = [sample.beside_unreadable(failures[study], model) for sample in samples]
        result = build_result(marked, model.input, now)
        version = samples[0].prediction["version"]
        for name, dataset in result._asdict().items():
            written.append(folder / f"{study}-{name}.dcm")
            dataset.save_as(written[-1], enforce_file_format=True)
        files = sorted({path.name for sample in samples for path, _ in sample.images})
        objects = [object_uids(dataset) for dataset in result]
        ResultLog(folder).add(ResultRecord(now.isoformat(timespec="seconds"), version, study, digest(files), objects))
    return written
