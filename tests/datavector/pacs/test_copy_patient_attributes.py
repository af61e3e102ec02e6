"""Results identify the patient and the study exactly as the images do, in any character set."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
from pydicom import Dataset, dcmread

from datavector.pacs.predictions import SamplePrediction
from datavector.pacs.result_objects import build_result
from datavector.pacs.study_spool import ResultLog
from tests.datavector.pacs.conftest import Scan
from tests.datavector.pacs.pacs import deliver, mark, running, values
from tests.datavector.release.samples import INPUT

pytestmark = pytest.mark.slow

NOW = datetime(2026, 1, 2, tzinfo=UTC)
TEXTS = ("PatientName", "PatientID", "IssuerOfPatientID", "StudyDescription", "ReferringPhysicianName")


def item(**attributes: Any) -> list[Dataset]:
    dataset = Dataset()
    dataset.update(attributes)
    return [dataset]


def results(path: Path, label: str = "glioma") -> list[Dataset]:
    """The report and the page about an image, as a PACS reads them."""
    prediction = {"version": "brain-1", "probabilities": {label: 0.5}, "calibrated": None, "above": None}
    objects = []
    for dataset in build_result([SamplePrediction({**prediction, "unfamiliar": False}, [(path, 0)])], INPUT, NOW):
        dataset.save_as(file := BytesIO(), enforce_file_format=True)
        objects.append(dcmread(BytesIO(file.getvalue())))
    return objects


def with_text(scan: Scan, declared: object, text: bytes) -> Path:
    """An image that has the same bytes in all TEXTS."""
    (path,) = scan(pictures=1)
    image = dcmread(path)
    placeholder = "#" * len(text)
    image.update(dict.fromkeys(TEXTS, placeholder))
    del image.SpecificCharacterSet
    if declared:
        image.SpecificCharacterSet = declared
    image.save_as(path)
    path.write_bytes(path.read_bytes().replace(placeholder.encode(), text))
    return path


def stored_texts(dataset: Dataset) -> list[bytes]:
    return [dataset.get_item(keyword).value for keyword in TEXTS]


def test_issuers_and_other_identifiers_are_copied(scan: Scan):
    identification = {
        "IssuerOfPatientIDQualifiersSequence": item(UniversalEntityID="1.2.9", UniversalEntityIDType="ISO"),
        "IssuerOfAccessionNumberSequence": item(LocalNamespaceEntityID="RIS Süd"),
        "OtherPatientIDsSequence": item(PatientID="77", IssuerOfPatientID="SOUTH", TypeOfPatientID="TEXT"),
        "AdmissionID": "V1",
        "PatientIdentityRemoved": "NO",
    }
    for dataset in results(scan(**identification)[0]):
        assert {keyword: dataset.get(keyword) for keyword in identification} == identification


@pytest.mark.parametrize(
    ("declared", "text"),
    [
        (None, "Größe^Änne".encode()),
        (None, "Иванов^Иван".encode("cp1251")),
        (None, "表^能".encode("shift_jis")),  # with the byte of a backslash
        (None, "山田^太郎".encode("iso2022_jp")),
        ("ISO_IR 100", "Größe^Änne".encode()),
        ("ISO_IR 192", "Größe^Änne".encode("latin-1")),
        ("ISO_IR 144", "Иванов^Иван".encode("iso8859-5")),
        ("ISO_IR 13", "ﾔﾏﾀﾞ^ﾀﾛｳ".encode("shift_jis")),
        (["", "ISO 2022 IR 87"], "Yamada=山田".encode("iso2022_jp")),
        ("ISO 2022 IR 87", "山田".encode("iso2022_jp")),
        ("GB18030", "Wang=王^小东".encode("gb18030")),
        ("WINDOWS_1250", "Łoś^Żaneta".encode("cp1250")),
    ],
)
def test_text_keeps_its_bytes_and_its_character_set(scan: Scan, declared, text: bytes):
    path = with_text(scan, declared, text)
    for dataset in results(path):
        assert stored_texts(dataset) == stored_texts(dcmread(path))
        assert dataset.get("SpecificCharacterSet") == declared


@pytest.mark.parametrize(("declared", "text"), [("ISO_IR 100", b"Gr\xf6\xdfe"), (None, b"\xc8\xe2"), (None, b"Doe")])
def test_a_class_name_outside_the_character_set_spoils_neither(scan: Scan, declared, text: bytes):
    path = with_text(scan, declared, text)
    report, _ = results(path, label="胶质瘤")
    if not declared:
        assert stored_texts(report) == stored_texts(dcmread(path))
    assert report.PatientName == dcmread(path).PatientName
    assert "Score for 胶质瘤" in values(report, "CodeMeaning")


async def test_a_revocation_identifies_the_patient_as_the_pacs_does(archive, listener, release, scan: Scan):
    archive.open()
    async with running(listener, release):
        await deliver(archive, listener, [path := with_text(scan, None, "Größe".encode())])
    await asyncio.to_thread(mark, listener, ResultLog(listener.folder).latest_records()[0].version)
    assert archive.modalities() == ["KO", "OT", "OT", "SR"]
    for dataset in archive.answers():
        assert "SpecificCharacterSet" not in dataset
        assert [dataset.get(keyword) for keyword in TEXTS] == [dcmread(path).get(keyword) for keyword in TEXTS]
