"""`predictions.csv`: every model's probabilities for each evaluated image or case. It is patient data."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.data.records import ImageRecord
from datavector.evaluation.patient_counts import softmax
from datavector.labels import Classes
from datavector.utils.csv_text import write_table

PREDICTIONS_FILE = "predictions.csv"


def write_predictions(
    path: Path,
    records: Sequence[ImageRecord],
    hospitals: Sequence[str],
    classes: Classes,
    logits: Mapping[str, FloatArray],
    is_ood: NDArray[np.bool_] | None = None,
) -> None:
    """Write a row for each record. Probabilities are not rounded, because ties would change an AUROC.

    Args:
        hospitals: of each record.
        logits: by model, shape (records, classes).
        is_ood: whether the release abstains on each record.
    """
    columns: dict[str, Sequence[object]] = {
        "file": [str(record.path.parent.resolve() / record.path.name) for record in records],
        "patient": [record.group for record in records],
        "hospital": hospitals,
        "label": [record.label for record in records],
    }
    if any(record.frame for record in records):
        columns["frame"] = [record.frame or "" for record in records]
    if is_ood is not None:
        columns["out_of_distribution"] = is_ood.astype(int).tolist()
    for model, model_logits in logits.items():
        probabilities = softmax(model_logits, classes.softmax_size)[:, classes.output_slice]
        for label, values in zip(classes.output_names, probabilities.T.tolist(), strict=True):
            columns[f"{model}: {label}"] = values
    write_table(path, [columns.keys(), *zip(*columns.values(), strict=True)], bom="if_needed")
