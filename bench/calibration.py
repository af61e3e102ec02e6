"""Measures whether probabilities mean something once hospitals' counts have calibrated them.

    python -m bench.calibration ../shared/data --output RESULTS       # after bench.accuracy, whose answers it reads

For each class: by how much what a model says and what is seen differ, in the mean, at hospitals from which the
calibration was not made: without any, with it, and with it once it is told how common the class is there. Test images
of skin belong to the clinic that took them; those of brain MRI are dealt out to four hospitals.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from bench.accuracy import COLLECTIONS, clinics_of, divide, folders
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, evaluate_logits
from datavector.evaluation.roc import MIN_PATIENTS, ScoreHistograms, calibration_errors, fit_calibration

ANSWERS = "hospitals came by: mean.npy"  # of the merged model, as bench.accuracy calls it


def main() -> None:
    chosen = folders(__doc__).parse_args()
    for name in ("brain", "skin"):
        collection = COLLECTIONS[name]
        for seed in range(collection.seeds):
            answers = chosen.output / f"{name}-{seed}" / "said" / ANSWERS
            if not answers.is_file():
                continue
            _, _, test, classes = divide(chosen.data, collection, seed)
            clinics = clinics_of(chosen.data, collection, test)
            places = np.array([clinic or str(image % 4) for image, clinic in enumerate(clinics)])
            labels = np.array([classes.index(record.label) for record in test])
            patients, logits = np.array([record.group for record in test]), np.load(answers)
            tables = []
            for place in np.unique(places):
                own = places == place
                counts = evaluate_logits(
                    labels[own], logits[own], patients[own].tolist(), min_patients=MIN_CLASS_PATIENTS
                )
                assert counts.scores is not None
                tables.append(counts.scores)
            for label, *hospitals in zip(classes, *tables, strict=True):
                able = np.array(
                    [each for each in hospitals if each.sum(axis=1).min() >= MIN_PATIENTS], dtype=np.float64
                )
                found = fit_calibration(hospitals)
                if found and found.gap is not None:
                    before = calibration_errors(able, np.tile([0.0, 1.0], (len(able), 1))).mean()
                    told = calibration_errors(able, np.array([shifted(each, hospitals) for each in able])).mean()
                    text = f"{before:.3f} before, {found.gap:.3f} after, {told:.3f} told"
                    print(f"{name}-{seed} {label:<12} {len(able)} hospitals: {text}")


def shifted(own: NDArray[np.float64], hospitals: Sequence[ScoreHistograms]) -> tuple[float, float]:
    """Intercept and slope by the other hospitals, for a place where the class is as common as at this one."""
    others = np.sum(hospitals, axis=0) - own
    found = fit_calibration([others])
    assert found
    odds = [(having + 0.5) / (without + 0.5) for without, having in (own.sum(axis=1), others.sum(axis=1))]
    return found.intercept + float(np.log(odds[0] / odds[1])), found.slope


if __name__ == "__main__":
    main()
