"""Results identify the patient and the study exactly as the images do, in any character set."""

import asyncio
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
from pydicom import Dataset, dcmread

from datavector.apps.pacs.predictions import SamplePrediction
from datavector.apps.pacs.result_objects import build_result
from datavector.apps.pacs.study_spool import ResultLog
from tests.datavector.apps.pacs.conftest import WriteStudy
from tests.datavector.apps.pacs.pacs import attribute_values, deliver, revoke_results, running_listener
from tests.datavector.release.samples import INPUT

NOW = datetime(2026, 1, 2, tzinfo=UTC)
TEXT_KEYWORDS = ("PatientName", "PatientID", "IssuerOfPatientID", "StudyDescription", "ReferringPhysicianName")


def make_sequence(**attributes: Any) -> list[Dataset]:
    dataset = Dataset()
    dataset.update(attributes)
    return [dataset]


def build_results(path: Path, label: str = "glioma") -> list[Dataset]:
    """Build the structured report and the result page for an image, and read them back as a PACS would."""
    prediction = {"version": "brain-1", "probabilities": {label: 0.5}, "calibrated": None, "above": None}
    objects = []
    for dataset in build_result([SamplePrediction({**prediction, "is_ood": False}, [(path, 0)])], INPUT, NOW):
        dataset.save_as(file := BytesIO(), enforce_file_format=True)
        objects.append(dcmread(BytesIO(file.getvalue())))
    return objects


def write_image_with_text(write_study: WriteStudy, character_set: object, text: bytes) -> Path:
    """Write an image that has the same bytes in all TEXT_KEYWORDS."""
    (path,) = write_study(image_count=1)
    image = dcmread(path)
    placeholder = "#" * len(text)
    image.update(dict.fromkeys(TEXT_KEYWORDS, placeholder))
    del image.SpecificCharacterSet
    if character_set:
        image.SpecificCharacterSet = character_set
    image.save_as(path)
    path.write_bytes(path.read_bytes().replace(placeholder.encode(), text))
    return path


def stored_texts(dataset: Dataset) -> list[bytes]:
    return [dataset.get_item(keyword).value for keyword in TEXT_KEYWORDS]


def test_issuers_and_other_patient_identifiers_are_copied_to_results(write_study: WriteStudy):
    identification = {
        "IssuerOfPatientIDQualifiersSequence": make_sequence(UniversalEntityID="1.2.9", UniversalEntityIDType="ISO"),
        "IssuerOfAccessionNumberSequence": make_sequence(LocalNamespaceEntityID="RIS Süd"),
        "OtherPatientIDsSequence": make_sequence(PatientID="77", IssuerOfPatientID="SOUTH", TypeOfPatientID="TEXT"),
        "AdmissionID": "V1",
        "PatientIdentityRemoved": "NO",
    }
    for dataset in build_results(write_study(**identification)[0]):
        assert {keyword: dataset.get(keyword) for keyword in identification} == identification


@pytest.mark.parametrize(
    ("character_set", "text"),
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
def test_results_keep_text_bytes_and_character_set_of_source_image(write_study: WriteStudy, character_set, text: bytes):
    path = write_image_with_text(write_study, character_set, text)
    for dataset in build_results(path):
        assert stored_texts(dataset) == stored_texts(dcmread(path))
        assert dataset.get("SpecificCharacterSet") == character_set


@pytest.mark.parametrize(
    ("character_set", "text"), [("ISO_IR 100", b"Gr\xf6\xdfe"), (None, b"\xc8\xe2"), (None, b"Doe")]
)
def test_class_name_outside_character_set_corrupts_neither_it_nor_patient_name(
    write_study: WriteStudy, character_set, text: bytes
):
    path = write_image_with_text(write_study, character_set, text)
    report, _ = build_results(path, label="胶质瘤")
    if not character_set:
        assert stored_texts(report) == stored_texts(dcmread(path))
    assert report.PatientName == dcmread(path).PatientName
    assert "Score for 胶质瘤" in attribute_values(report, "CodeMeaning")


async def test_revocation_objects_keep_patient_attributes_of_stored_study(
    pacs, listener_settings, release, write_study: WriteStudy
):
    pacs.open()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, [path := write_image_with_text(write_study, None, "Größe".encode())])
    await asyncio.to_thread(
        revoke_results, listener_settings, ResultLog(listener_settings.spool_dir).latest_records()[0].version
    )
    assert pacs.modalities() == ["KO", "OT", "OT", "SR"]
    for dataset in pacs.results():
        assert "SpecificCharacterSet" not in dataset
        assert [dataset.get(keyword) for keyword in TEXT_KEYWORDS] == [
            dcmread(path).get(keyword) for keyword in TEXT_KEYWORDS
        ]
