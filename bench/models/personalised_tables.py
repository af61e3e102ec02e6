"""The tables that compare own models, the release and personalised models, from their logits on the test images.

Every decision, also the release's, uses thresholds from the other nine tenths of the test patients.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from bench.common.tables import print_table
from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import ACCURACY, AUROC_WITHIN, Bootstrap, bootstrap
from datavector.evaluation.decisions import DecisionCounts, decide
from datavector.evaluation.gain import format_difference
from datavector.evaluation.patient_counts import softmax
from datavector.evaluation.samples import Samples
from datavector.personalisation.choice import Choice, HeldOut
from datavector.personalisation.cross_validation import (
    POSITIVE_TO_INDETERMINATE,
    CrossValidation,
    DecisionChange,
    Transition,
    find_transitions,
    split_into_folds,
)
from datavector.personalisation.overview import Overview, Predictions, predictions_of
from datavector.personalisation.thresholds import Origin
from datavector_trials.simulation.report.comparisons import logits_at_home
from datavector_trials.simulation.report.personalised import pool_thresholds
from datavector_trials.simulation.report.results import format_estimate

MODELS = ("Own", "Release", "Personalised")


@dataclass(frozen=True, eq=False)
class Comparison:
    """The test images of all hospitals, and the models' outputs on them.

    Attributes:
        release_logits: on all samples.
        own_logits: by hospital, of its own model on all samples.
        tests: by hospital, the outputs on its part of the samples, in their order.
    """

    samples: Samples
    release_logits: FloatArray
    own_logits: Mapping[str, FloatArray]
    tests: Mapping[str, HeldOut]

    @cached_property
    def personalised_at_home(self) -> FloatArray:
        """The logits of each sample, from its hospital's personalised model."""
        logits = self.release_logits.copy()
        for name, test in self.tests.items():
            logits[self.samples.is_at(name)] = Choice.fit(test).logits(test)
        return logits

    def print_tables(self) -> None:
        self.print_aurocs()
        self.print_errors()
        self.print_decisions()
        if self.samples.labels.ndim == 1:
            self.print_untrained_classes()
            self.print_changed_decisions()

    def print_aurocs(self) -> None:
        samples = self.samples
        at_home = logits_at_home(samples, self.own_logits), self.release_logits, self.personalised_at_home
        parts = {"At home": samples} | {f"  {name}": samples.at({name}) for name in samples.hospital_names}
        areas = {
            title: [bootstrap(part, logits, [AUROC_WITHIN]) for logits in at_home] for title, part in parts.items()
        }
        areas = {title: row for title, row in areas.items() if row[0][AUROC_WITHIN, ""].is_defined}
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
        return [bootstrap(others, logits, [AUROC_WITHIN]) for logits in (own_logits, self.release_logits, personalised)]

    def print_errors(self) -> None:
        errors = {}
        for name, test in self.tests.items():
            control = Predictions(Choice.fit(_without_factors(test)).logits(test))
            overview = Overview.of(test, predictions_of(test, CrossValidation.run(test)) | {"control": control})
            counts = [overview.table.counts(model, ACCURACY) for model in overview.models]
            errors[name] = [counts[0][1], *(total - correct for correct, total in counts)]
        errors["All"] = np.sum([*errors.values()], axis=0).tolist()
        rows = {name: [*map(str, row)] for name, row in errors.items()}
        print_table("Wrong top classes", ("Patients", *MODELS, "Without odds factors"), rows)

    def print_decisions(self) -> None:
        transitions = defaultdict[tuple[str, str], Counter[Transition]](Counter)
        local_folds = Counter[tuple[str, str]]()
        for name, fitted_on, fold in self._folds():
            choice = Choice.fit(self.tests[name]).with_thresholds_from(fitted_on)
            for label, transition in find_transitions(fold, choice):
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
                *map("{} -> {}".format, change.before.with_class, change.after.with_class, strict=True),
                str(counts[POSITIVE_TO_INDETERMINATE]),
            ]
        titles = ("Local folds", "False positives", *DecisionCounts._fields, "Positive to indeterminate")
        print_table("Decisions, release -> personalised. The counts are of patients with the class", titles, rows)

    def print_untrained_classes(self) -> None:
        """Show the price of the odds factors. A hospital has hardly any such images, so those of all are used."""
        labels = self.samples.labels
        counts = {}
        for name, test in self.tests.items():
            everywhere = replace(test, release_logits=self.release_logits, own_logits=self.own_logits[name])
            is_untrained = ~test.is_trained[labels]
            counts[name] = [int(is_untrained.sum())]
            for choice in map(Choice.fit, (_without_factors(test), test)):
                scores = softmax(choice.logits(everywhere), len(test.classes))
                decisions = [
                    decide(row[label], choice.threshold_values.get(test.classes[label], {}))
                    for row, label in zip(scores[is_untrained], labels[is_untrained], strict=True)
                ]
                counts[name] += [
                    int((scores.argmax(axis=1) == labels)[is_untrained].sum()),
                    decisions.count("positive"),
                ]
        counts["All"] = np.sum([*counts.values()], axis=0).tolist()
        titles = ("Images", "Most probable, without", "Positive, without", "Most probable, with", "Positive, with")
        rows = {name: [*map(str, row)] for name, row in counts.items()}
        print_table("Classes that a hospital has not trained, without and with odds factors", titles, rows)

    def print_changed_decisions(self) -> None:
        """Count the decisions at home that the odds factors change. No image counts as refused."""
        changes = defaultdict[str, Counter[bool]](Counter)
        for name, fitted_on, fold in self._folds():
            choices = (
                Choice.fit(_without_factors(self.tests[name])).with_thresholds_from(_without_factors(fitted_on)),
                Choice.fit(self.tests[name]).with_thresholds_from(fitted_on),
            )
            without, with_factors = (find_transitions(_without_factors(fold), choice) for choice in choices)
            for (label, old), (_, new) in zip(without, with_factors, strict=True):
                kind = "Trained" if fold.is_trained[fold.classes.index(label)] else "Untrained"
                change = "unchanged" if old.after == new.after else f"{old.after} -> {new.after}"
                changes[f"{kind} class, {change}"][old.has_class] += 1
        rows = {title: [str(counts[True]), str(counts[False])] for title, counts in sorted(changes.items())}
        print_table("Decisions at home, without -> with odds factors", ("With the class", "Without it"), rows)

    def _folds(self) -> Iterator[tuple[str, HeldOut, HeldOut]]:
        """Yield a hospital, nine tenths of its patients, and the rest, for which the release has unseen thresholds."""
        for folds in zip(*map(split_into_folds, self.tests.values()), strict=True):
            is_held = dict(zip(self.tests, folds, strict=True))
            pooled = pool_thresholds({name: test.subset(~is_held[name]) for name, test in self.tests.items()})
            for name, whole in self.tests.items():
                test = replace(whole, release_thresholds=pooled)
                yield name, test.subset(~is_held[name]), test.subset(is_held[name])


def _without_factors(test: HeldOut) -> HeldOut:
    """The control: a model without a detector gets no odds factors."""
    return replace(test, release_abstains=None, local_abstains=None)
