"""Results for given probabilities, without running a model."""

import json
from dataclasses import replace

import numpy as np

from datavector.inference.predict import Model
from datavector.inference.results import to_result
from datavector.release import OOD_SCORE
from tests.datavector.release.samples import INPUT

THRESHOLDS = {"sensitivity95": 0.125, "specificity90": 0.375}
MODEL = Model(None, ["a", "b", "c"], INPUT, "v-1", dict.fromkeys("abc", THRESHOLDS))


def result_for(*probabilities, ood_score=0.5, **changes):
    model = replace(MODEL, **changes)
    outputs = {"probabilities": np.array([probabilities])} | ({OOD_SCORE: np.array([[ood_score]])} if ood_score else {})
    return to_result(model.to_prediction(outputs), model)


def write_prevalence(path, patients, population="outpatients"):
    path.write_text(json.dumps({"population": population, "patients": patients}), encoding="utf-8")
    return path
