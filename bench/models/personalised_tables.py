"""The tables that compare own models, the release and personalised models, from their logits on the test images.

Every decision, also the release's, uses thresholds from the other nine tenths of the test patients.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from bench.common.tables import print_table
from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.decisions import DecisionCounts
from datavector.evaluation.paired import PairedTest
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, PatientEvaluation, evaluate_logits
from datavector.personalisation.choice import MASKED_LOGIT, Choice, HeldOut
from datavector.personalisation.cross_validation import (
    CrossValidation,
    DecisionChange,
    Transition,
    find_transitions,
    split_into_folds,
)
from datavector.personalisation.thresholds import Origin
from datavector.release.pooled_results import add_hospital_results, evaluate_reference_set
from datavector.simulation.report.bootstrap import AUROC_WITHIN, Bootstrap
from datavector.simulation.report.cross_site import logits_at_home
from datavector.simulation.report.results import format_difference, format_estimate
from datavector.simulation.report.within_hospitals import StratifiedSamples

MODELS = ("Own", "Release", "Personalised")


@dataclass(frozen=True, eq=False)
class Comparison:
    """The test images of all hospitals, and the models' outputs on them.

    Attributes:
        release_logits: on all samples.
        own_logits: by hospital, of its own model on all samples.
        tests: by hospital, the outputs on its part of the samples, in their order.
    """

    samples: StratifiedSamples
    release_logits: FloatArray
    own_logits: Mapping[str, FloatArray]
    tests: Mapping[str, HeldOut]

    @cached_property
    def personalised_at_home(self) -> FloatArray:
        """The cross-validated logits of each sample, from its hospital's personalised model."""
        logits = self.release_logits.copy()
        for name, test in self.tests.items():
            logits[self.samples.is_at(name)] = CrossValidation.run(test).logits
        return logits

    def print_aurocs(self) -> None:
        samples = self.samples
        at_home = logits_at_home(samples, self.own_logits), self.release_logits, self.personalised_at_home
        parts = {"At home": samples} | {f"  {name}": samples.at({name}) for name in samples.hospital_names}
        areas = {title: [*map(part.bootstrap, at_home)] for title, part in parts.items() if part.ranked_classes}
        areas["Elsewhere"] = [*map(Bootstrap.mean, zip(*map(self._score_elsewhere, self.tests), strict=True))]
        rows = {
            title: [format_estimate(area.estimate(AUROC_WITHIN)) for area in row]
            + [format_difference((row[2] - area).estimate(AUROC_WITHIN)) for area in row[:2]]
            for title, row in areas.items()
        }
        print_table("AUROC within hospitals, in %", (*MODELS, "Minus own", "Minus release"), rows)

    def _score_elsewhere(self, hospital: str) -> list[Bootstrap]:
        test = self.tests[hospital]
        own_logits = self.own_logits[hospital]
        personalised = Choice.fit(test).logits(replace(test, release_logits=self.release_logits, own_logits=own_logits))
        others = self.samples.at({*self.samples.hospital_names} - {hospital})
        return [others.bootstrap(logits) for logits in (own_logits, self.release_logits, personalised)]

    def print_errors(self) -> None:
        errors = {}
        for name, test in self.tests.items():
            is_home = self.samples.is_at(name)
            own_logits = np.where(test.is_trained, self.own_logits[name][is_home], MASKED_LOGIT)
            served = own_logits, test.release_logits, self.personalised_at_home[is_home]
            paired = PairedTest(test.classes, test.labels, test.patients, test.is_trained)
            errors[name] = [paired.predictions, *(paired.row("", logits).errors for logits in served)]
        errors["All"] = np.sum([*errors.values()], axis=0).tolist()
        rows = {name: [*map(str, row)] for name, row in errors.items()}
        print_table("Wrong top classes", ("Patients", *MODELS), rows)

    def print_decisions(self) -> None:
        transitions = defaultdict[tuple[str, str], Counter[Transition]](Counter)
        local_folds = Counter[tuple[str, str]]()
        for folds in zip(*map(split_into_folds, self.tests.values()), strict=True):
            is_held = dict(zip(self.tests, folds, strict=True))
            pooled = pool_thresholds({name: test.subset(~is_held[name]) for name, test in self.tests.items()})
            for name, without_thresholds in self.tests.items():
                test = replace(without_thresholds, release_thresholds=pooled)
                choice = Choice.fit(test.subset(~is_held[name]))
                for label, transition in find_transitions(test.subset(is_held[name]), choice):
                    transitions[name, label][transition] += 1
                for label, chosen in choice.thresholds.items():
                    is_local = "specificity90" in chosen and chosen["specificity90"].origin is Origin.LOCAL
                    local_folds[name, label] += is_local
        rows = {}
        for (name, label), counts in sorted(transitions.items()):
            change = DecisionChange(label, counts)
            others = change.before.without_class, change.after.without_class
            rows[f"{name}, {label}"] = [
                str(local_folds[name, label]),
                " -> ".join(f"{side.positive / max(side.total, 1):.1%}" for side in others),
                *map("{} -> {}".format, change.before.with_class, change.after.with_class),
                str(counts[Transition(True, "positive", "indeterminate")]),
            ]
        titles = ("Local folds", "False positives", *DecisionCounts._fields, "Positive to indeterminate")
        print_table("Decisions, release -> personalised. The counts are of patients with the class", titles, rows)


def pool_thresholds(tests: Mapping[str, HeldOut]) -> dict[str, dict[str, float]]:
    """Choose the release's thresholds as the aggregator does, but without the agents' noise or a reference set."""
    results = {
        name: PatientEvaluation(
            evaluate_logits(
                test.labels,
                test.release_logits,
                test.patients,
                min_patients=MIN_CLASS_PATIENTS,
                is_ood=test.release_refuses,
            )
        )
        for name, test in tests.items()
    }
    evaluation = add_hospital_results(evaluate_reference_set(None), results, frozenset())
    labels = next(iter(tests.values())).classes.output_names
    return {
        label: {name: point["threshold"] for name, point in class_results["points"].items()}
        for label, class_results in zip(labels, evaluation["byClass"], strict=True)
    }
