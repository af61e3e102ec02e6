import csv
from pathlib import Path

import numpy as np

from datavector.data import ImageRecord
from datavector.data.predictions_csv import write_predictions
from datavector.labels import multilabel_classes


def test_findings_get_one_column_and_text_stays_text(tmp_path):
    record = ImageRecord(Path("/a,\udcff.dcm"), ("mass", "no nodule"), group="=1+1", frame=2)
    logits = {"@a": np.array([[0, 0, 0, -1e9]])}
    write_predictions(tmp_path / "p.csv", [record], ["-a"], multilabel_classes(["mass", "nodule"]), logits)
    assert [*csv.reader((tmp_path / "p.csv").read_text().splitlines())] == [
        ["file", "patient", "hospital", "label", "frame", " @a: mass", " @a: nodule"],
        ["/a,\\udcff.dcm", " =1+1", " -a", "mass|no nodule", "2", "0.5", "0.0"],
    ]
