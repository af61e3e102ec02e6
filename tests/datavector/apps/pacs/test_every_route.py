"""The same faulty studies get the same warnings on every route that sees their headers."""

import json
from collections.abc import Iterable, Iterator, Sequence
from email import message_from_bytes
from io import BytesIO
from pathlib import Path
from typing import NamedTuple
from urllib.request import Request, urlopen

import numpy as np
import pytest
from pydicom import Dataset, dcmread
from pydicom.uid import DigitalXRayImageStorageForProcessing, SecondaryCaptureImageStorage
from typer.testing import CliRunner

import datavector
from datavector.apps.pacs.result_page import Block, _block_lines
from datavector.commands.main import command_line
from datavector.data import ManifestOptions, check_dataset
from datavector.labels import Classes
from datavector.release.case import read_case
from tests.datavector.apps.pacs.pacs import deliver, running_listener
from tests.datavector.apps.pacs.test_partial_studies import ORIENTATIONS
from tests.datavector.apps.pacs.test_result_objects import report_content
from tests.datavector.apps.serving.conftest import Server, serving
from tests.datavector.apps.serving.page_requests import BOUNDARY, form, get
from tests.datavector.inference import raw_predictions
from tests.datavector.release.samples import CLASSES, INPUT
from tests.files.dicom import write_dicom


class Study(NamedTuple):
    """The headers of a study's images, the code of its warning, and the words of `check` for it."""

    images: Sequence[dict[str, object]]
    code: str = ""
    remark: str = ""
    is_skipped_by_listener: bool = False


def slices(numbers: Iterable[int], positions: Iterable[float]) -> list[dict[str, object]]:
    return [
        {"InstanceNumber": number, "ImagePositionPatient": [0, 0, position], "ImageOrientationPatient": ORIENTATIONS[0]}
        for number, position in zip(numbers, positions, strict=True)
    ]


CAPTURE = {"SOPClassUID": SecondaryCaptureImageStorage}
SCOUT = {"ImageType": ["ORIGINAL", "PRIMARY", "LOCALIZER"]}
THREE_PLANES = [{"ImagePositionPatient": [0, 0, 0], "ImageOrientationPatient": axes} for axes in ORIENTATIONS]
STUDIES = {
    "whole, but subsampled": Study(slices(range(7), range(7))),
    "two slice thicknesses": Study(slices(range(5), [0, 2, 4, 8, 12])),
    "skipped number without a gap": Study(slices([1, 2, 4], [0, 3, 6])),
    "converted X-ray": Study([CAPTURE | {"Modality": "DX"}], remark="1 secondary capture"),
    "scout": Study([SCOUT], "scout", "1 scout", True),
    "scout by description": Study([{"SeriesDescription": "Topogram 0.6"}], "scout", "1 scout", True),
    "scout in three planes": Study(THREE_PLANES, "scout", "3 scouts", True),
    "converted scout": Study([CAPTURE | SCOUT | {"Modality": "OT"}], "scout", "1 scout"),
    "dose screen": Study([CAPTURE], "screen_capture", "summary screen", True),
    "screenshot": Study([CAPTURE | {"Modality": "OT", "ImageType": "SCREENSHOT"}], "screen_capture", "screen", True),
    "raw": Study([{"SOPClassUID": DigitalXRayImageStorageForProcessing, "Modality": "DX"}], "raw_image", "1 raw"),
    "gap in numbers": Study([{"InstanceNumber": number} for number in (1, 2, 5)], "missing_slices", "gaps"),
    "gap in positions": Study(slices(range(4), [0, 3, 9, 12]), "missing_slices", "gaps"),
}


class Served(NamedTuple):
    release: Path
    server: Server
    max_images: int


@pytest.fixture(scope="module", params=[1, 5], ids=["image-level", "case-level"])
def served(request: pytest.FixtureRequest, release: Path, tiny_release: Path) -> Iterator[Served]:
    folder = release if request.param > 1 else tiny_release
    with serving(folder, "--web") as server:
        yield Served(folder, server, request.param)


def write_images(folder: Path, study: Study) -> list[Path]:
    common = {"Modality": "CT", "PatientID": "P7", "StudyInstanceUID": "1.2", "SeriesInstanceUID": "1.2.1"}
    random = np.random.default_rng(0)
    return [
        write_dicom(folder / f"{index}.dcm", random.integers(0, 255, (20, 20), dtype=np.uint8), **common | header)
        for index, header in enumerate(study.images)
    ]


def predict(*arguments: object) -> str:
    return CliRunner().invoke(command_line(), ["predict", "--unsigned", *map(str, arguments)]).stdout


def post(url: str, body: bytes, accept: str = "*/*") -> dict | Dataset:
    """Return the JSON of the response to a form, or its structured report."""
    headers = {"Content-Type": f"multipart/form-data; boundary={BOUNDARY}", "Accept": accept}
    with urlopen(Request(url, body, headers)) as reply:
        if accept == "*/*":
            return json.load(reply)
        message = message_from_bytes(f"Content-Type: {reply.headers['Content-Type']}\r\n\r\n".encode() + reply.read())
    return dcmread(BytesIO(message.get_payload(0).get_payload(decode=True)))


def warning_codes(result: dict | Dataset) -> set[str]:
    if isinstance(result, dict):
        assert "error" not in result
        return {warning["code"] for warning in result.get("input_warnings", ())}
    content = report_content(result)
    codes = content.get("Input warning", set())
    assert ("Partial study" in content) == bool(codes & {"missing_slices", "unreadable_images"})
    return codes


@pytest.mark.parametrize("study", STUDIES.values(), ids=STUDIES)
async def test_every_route_marks_a_study_alike(study: Study, served: Served, pacs, listener_settings, tmp_path):
    files = write_images(tmp_path / "data" / CLASSES[0], study)
    loaded = datavector.load_release(served.release, unsigned=True)
    raw = next(raw_predictions.predict(served.release, files))
    page_lines = _block_lines(Block({**raw, "is_ood": None}, None, ""))
    texts = {
        "table": predict(served.release, *files, "--format=table", f"--dicom={tmp_path}"),
        "PACS page": " ".join(part.text for line in page_lines for part in line),
    }
    results = {
        "Python": loaded.classify(files)[0],
        "predict": json.loads(predict(served.release, *files, "--format=api").splitlines()[0]),
        "predict --dicom": dcmread(tmp_path / "1.2-report.dcm"),
    }
    if served.max_images > 1:
        texts["read_case"] = " ".join(read_case(files, INPUT, served.max_images).left_out)
    if served.max_images > 1 or len(files) == 1:  # an image-level model gets one file in a request
        body = form(**{file.name: file.read_bytes() for file in files})
        results["HTTP"] = post(f"{served.server.url}/api/v1/predict", body)
        results["HTTP, DICOM"] = post(f"{served.server.url}/api/v1/predict", body, "application/dicom")
        texts["web page"] = get(f"{served.server.url}/classify", body)[1]
    pacs.entity.add_requested_context(DigitalXRayImageStorageForProcessing)
    pacs.open()
    async with running_listener(listener_settings, served.release):
        await deliver(pacs, listener_settings, files)
    assert pacs.modalities() == ([] if study.is_skipped_by_listener else ["OT", "SR"])
    if not study.is_skipped_by_listener:
        results["PACS"] = pacs.results()[-1]

    codes = {route: warning_codes(result) for route, result in results.items()}
    assert codes == {route: {study.code} - {""} for route in results}
    for warning in raw.get("input_warnings", ()):
        assert [route for route, text in texts.items() if warning["message"] not in text] == []

    options = ManifestOptions(classes=Classes(CLASSES, max_images=served.max_images))
    check = check_dataset(tmp_path / "data", options, INPUT, split=lambda dataset: dataset, max_unusable=1)
    remarks = [remark.text for remark in check.remarks if remark.kind == "scouts" or "gaps" in remark.text]
    assert [study.remark in text for text in remarks] == ([True] if study.remark else [])
    expected_count = len(files) if served.max_images == 1 else min(len(files), served.max_images)
    assert sum(len(record.image_refs) for record in check.records) == expected_count, "the training set keeps them"


def test_unreadable_image_marks_the_exported_report_as_partial(served: Served, tmp_path):
    files = write_images(tmp_path / "study", Study(slices(range(3), range(3))))
    files[1].write_bytes(files[1].read_bytes()[:-100])
    predict(served.release, *files, f"--dicom={tmp_path}")
    assert warning_codes(dcmread(tmp_path / "1.2-report.dcm")) == {"unreadable_images"}
