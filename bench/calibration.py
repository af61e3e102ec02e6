"""How well the hospitals' score histograms calibrate the merged model's probabilities at another hospital.

    python -m bench.calibration DATA --output RESULTS small-brain-0 small-skin-0 --blocks 2

The table has each class's mean calibration error at hospitals that had no part in the calibration. Test images belong
to the clinic that took them; if the data set does not say, they are dealt to four hospitals.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from bench.runs import Run, create_runs_parser, open_runs
from bench.tables import print_table
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, evaluate_logits
from datavector.evaluation.roc import MIN_PATIENTS, ScoreHistograms, calibration_errors, fit_calibration
from datavector.simulation.experiment import Experiment

DEALT_HOSPITALS = 4
IDENTITY = (0.0, 1.0)  # the intercept and slope that change no probability


def main() -> None:
    for run in open_runs(create_runs_parser(__doc__).parse_args()):
        rows = {}
        for label, *histograms in zip(run.federation.base.classes, *histograms_by_hospital(run), strict=True):
            calibration = fit_calibration(histograms)
            if calibration is None or calibration.gap is None:
                continue
            eligible = np.array([counts for counts in histograms if counts.sum(axis=1).min() >= MIN_PATIENTS], float)
            uncalibrated = calibration_errors(eligible, np.tile(IDENTITY, (len(eligible), 1))).mean()
            lines = np.array([adjusted_calibration(counts, histograms) for counts in eligible])
            errors = (uncalibrated, calibration.gap, calibration_errors(eligible, lines).mean())
            rows[label] = [str(len(eligible)), *(f"{error:.3f}" for error in errors)]
        print_table(run.name, ("Hospitals", "Uncalibrated", "Calibrated", "Also prevalence-adjusted"), rows)


def histograms_by_hospital(run: Run) -> list[ScoreHistograms]:
    """Evaluate the release of generation 0 on each hospital's share of the test images."""
    evaluator = run.federation.evaluator
    logits = evaluator.test_logits(Experiment(run.federation).generation(0).weights)
    labels = evaluator.test.labels.numpy()
    patients = np.array(evaluator.samples.patients)
    clinics = run.consortium.clinics(run.data, evaluator.test.records)
    hospitals = np.array([clinic or str(index % DEALT_HOSPITALS) for index, clinic in enumerate(clinics)])
    histograms = []
    for hospital in np.unique(hospitals):
        mask = hospitals == hospital
        results = evaluate_logits(labels[mask], logits[mask], patients[mask].tolist(), min_patients=MIN_CLASS_PATIENTS)
        assert results.scores is not None
        histograms.append(results.scores)
    return histograms


def adjusted_calibration(local: NDArray[np.float64], histograms: Sequence[ScoreHistograms]) -> tuple[float, float]:
    """Fit intercept and slope on the other hospitals, and shift the intercept to the local prevalence.

    Args:
        local: one hospital's score histograms of negative and positive patients.
        histograms: those of all hospitals.
    """
    elsewhere = np.sum(histograms, axis=0) - local
    calibration = fit_calibration([elsewhere])
    assert calibration
    return calibration.intercept + _log_odds(local) - _log_odds(elsewhere), calibration.slope


def _log_odds(histograms: NDArray[np.float64]) -> float:
    negatives, positives = histograms.sum(axis=1)
    return float(np.log((positives + 0.5) / (negatives + 0.5)))


if __name__ == "__main__":
    main()
