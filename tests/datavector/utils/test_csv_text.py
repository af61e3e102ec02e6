"""Tables for spreadsheets."""

import codecs

import pytest

from datavector.data import CheckResult, ImageDataset, ImageRecord, ManifestOptions
from datavector.data.checks.csv_report import write_csv_report
from datavector.data.predictions_csv import write_predictions
from datavector.labels import Classes


@pytest.mark.parametrize(("patient", "has_mark"), [("Miller", False), ("Müller", True)])
def test_predictions_have_a_byte_order_mark_only_with_non_ascii_text(tmp_path, patient, has_mark):
    records = [ImageRecord(tmp_path / "1.png", ("a",), group=patient)]
    write_predictions(tmp_path / "table.csv", records, ["north"], Classes("ab"), {})
    assert (tmp_path / "table.csv").read_bytes().startswith(codecs.BOM_UTF8) == has_mark


def test_written_manifest_has_no_formula_and_reads_back(tmp_path):
    (tmp_path / "1.png").touch()
    records = [ImageRecord(tmp_path / "1.png", ("+ve",), group="=1+1")]
    write_csv_report(tmp_path / "table.csv", CheckResult((), None, None, records), tmp_path)
    assert b", +ve, =1+1," in (tmp_path / "table.csv").read_bytes()
    (record,) = ImageDataset.read(tmp_path / "table.csv", ManifestOptions(classes=Classes(["+ve", "-ve"])))
    assert (record.label, record.group) == ("+ve", "=1+1")
