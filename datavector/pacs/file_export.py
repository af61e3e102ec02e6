"""Answers of `datavector predict` as DICOM files in a folder, two for each study."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path

from datavector.artifacts.base_model import Input
from datavector.pacs.predictions import Asked
from datavector.pacs.result_objects import study_of, write_result
from datavector.pacs.study_spool import Line, Results, digest, numbers_of
from datavector.release.prediction_types import FailedPrediction, Prediction


def write_files(folder: Path, answers: Iterable[Prediction | FailedPrediction], input: Input) -> list[Path]:
    """Writes a report and a page for each study, and a line about it into `results.jsonl`. Errors have none.

    Args:
        answers: as `predict` gives them.
        input: how the model sees images.
    Raises:
        DataError: an answer is about files that are no DICOM.
    """
    folder.mkdir(parents=True, exist_ok=True)
    studies, written = defaultdict[str, list[Asked]](list), list[Path]()
    for said in answers:
        if "error" not in said:
            pictures = [(Path(each["image"]), each["frame"]) for each in said.get("pictures", [])]
            asked = Asked(said, pictures or [(Path(said["image"]), 0)])
            studies[study_of(asked.pictures[0][0])].append(asked)
    for study, about in studies.items():
        now = datetime.now(UTC)
        result, version = write_result(about, input, now), about[0].said["version"]
        for name, each in result._asdict().items():
            written.append(folder / f"{study}-{name}.dcm")
            each.save_as(written[-1], enforce_file_format=True)
        files = sorted({path.name for asked in about for path, _ in asked.pictures})
        objects = [numbers_of(each) for each in result]
        Results(folder).add(Line(now.isoformat(timespec="seconds"), version, study, digest(files), objects))
    return written
