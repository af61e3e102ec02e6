"""Comparison of a release with the own model and the base model, on the hospital's patients. Nothing is uploaded.

The own model is the hospital's own fine-tuned copy of the base model.

`datavector evaluate` writes the HTML page, and so does the agent whenever it has evaluated a release. The template is
`comparison.html`.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from agent.evaluation.curves import Curves
from agent.evaluation.threshold_check import OperatingPoints, ThresholdResult, evaluate_thresholds
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DecodedImages
from datavector.evaluation.bootstrap import ACCURACY, AUROC, BALANCED_ACCURACY, BRIER_SCORE, SENSITIVITY, SPECIFICITY
from datavector.evaluation.classification import confusion_matrix
from datavector.evaluation.decisions import MIN_GOOD_SENSITIVITY, ClassDecisions, DecisionCounts, describe_averaging
from datavector.evaluation.gain import Outcome, format_difference
from datavector.evaluation.patient_counts import count_patients, softmax
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.roc import format_percent_interval, format_rate
from datavector.evaluation.samples import Array, Mask, Samples, most_probable
from datavector.evaluation.table import Figure, Table, evaluate, proportion
from datavector.inference.heatmap import Heatmap
from datavector.inference.prevalence import Prevalence
from datavector.labels import Classes, known_labels
from datavector.personalisation.advice import REVOKED, Verdict, advise
from datavector.personalisation.choice import MASKED_LOGIT, HeldOut, find_trained_classes
from datavector.personalisation.cross_validation import CrossValidation
from datavector.personalisation.overview import (
    BASE,
    OWN_MODEL,
    PERSONALISED,
    RELEASE,
    Overview,
    Predictions,
    predictions_of,
)
from datavector.release import REPORT_FILE
from datavector.release.formatting import model_warning
from datavector.release.personalised import is_personalised, log_factors
from datavector.templates import confusion_cells, png_data_url, render
from datavector.utils.console import format_count, format_list
from datavector.utils.fs import atomic_write

ON_OWN_CLASSES = f"{RELEASE}, restricted to what you trained"  # no command serves it, so it gets no verdict
MODEL_METRICS = (BALANCED_ACCURACY, AUROC, BRIER_SCORE)
MAX_ERROR_EXAMPLES = 60
MAX_HEATMAPS = 12


class ClassResult(NamedTuple):
    """The release's patient-level results for one class or finding.

    Attributes:
        patients: number of positive patients, including abstentions.
        abstentions: positive patients who get no prediction because they are out of distribution.
        negatives: negative patients who get a prediction.
        true_positives: positive patients for whom this is the most probable class.
        false_positives: negative patients for whom this is the most probable class.
        expected: the sum of the predicted probabilities, which for a calibrated model is the number of positives.
    """

    label: str
    patients: int
    abstentions: int
    negatives: int
    true_positives: int
    false_positives: int
    expected: float


class ErrorExample(NamedTuple):
    """A misclassified image, for the HTML page.

    Attributes:
        image_url: the image as a data URL.
        confidence: the probability of the wrong prediction.
        heatmap_url: the image with the heat map of the predicted class, or of the finding; "" if it has none.
    """

    image_url: str
    name: str
    label: str
    prediction: str
    confidence: float
    heatmap_url: str


class Counterpart(NamedTuple):
    """The other model in the agent's folder `personalised`: a release's personalised model, or the reverse."""

    folder: Path
    predictions: Predictions
    thresholds: Mapping[str, Mapping[str, float]]


@dataclass(frozen=True, eq=False)
class Comparison:
    """The predictions of several models on the same images, or cases if the labels are case-level.

    The own model has outputs for all classes, including those that the hospital never trained. These are masked,
    and the two models are compared on the patients of the remaining classes.

    Attributes:
        version: the release's version.
        classes: the base model's classes.
        logits: by model name, the release first; shape (images, classes).
        prevalence: class counts of all the hospital's patients, including the evaluated ones.
        note: a warning about why the results may be optimistic.
        training_counts: the own model's training images per class, as reported to the aggregator: 0 for a class
            with too few patients to disclose. Empty, or all 0, if unknown.
        points: the release's operating points (decision thresholds) by class; None if they are not known yet.
        is_ood: per image, whether the release abstains; None if it has no out-of-distribution detector. A patient
            with only such images gets no prediction.
        ood_remark: at which threshold that holds, if it is not fixed yet, and any warning about it.
        key_images: index of the image that influences the release most, shape (cases, classes); None unless the
            labels are case-level.
        explain: computes the release's heat map for a network input and the index of an output; None omits the maps.
        critical: the class that must not be overlooked; "" if there is none, or it is unknown.
        suppressed: the classes that the release never predicts.
        is_independent: whether no model was trained on these patients.
        odds_factors: those of the evaluated model, if it is personalised.
        counterpart: None if the state folder has none, and on the agent's page: see `agent.releases.page_header`.
        is_revoked: whether the state folder knows that of the release.
    """

    version: str
    classes: Classes
    images: DecodedImages
    logits: Mapping[str, FloatArray]
    prevalence: Prevalence
    note: str = ""
    training_counts: Sequence[int] = ()
    points: Mapping[str, OperatingPoints] | None = None
    is_ood: NDArray[np.bool_] | None = None
    key_images: NDArray[np.int64] | None = None
    explain: Callable[[NDArray[np.uint8], int], Heatmap] | None = None
    critical: str = ""
    suppressed: Sequence[str] = ()
    is_interim: bool = False
    is_independent: bool = False
    odds_factors: Mapping[str, float] = field(default_factory=dict)
    counterpart: Counterpart | None = None
    is_revoked: bool = False
    ood_remark: str = ""

    @property
    def patients(self) -> list[str]:
        """The patient ID of each image; "" if unknown."""
        return [record.patient_id for record in self.images.records]

    @property
    def noun(self) -> str:
        """The noun for what the results count: "patient" only if every image has a patient ID."""
        return PatientIds.from_ids(self.patients).noun(self.classes.unit)

    @cached_property
    def total_noun(self) -> str:
        """The noun for what totals count. A patient with two labels, as for two knees, is in them twice."""
        samples = self._samples
        labelled = (positives | negatives for _, _, positives, negatives in samples.sides)
        has_pairs = any(entries.sum() > samples.count_patients(entries) for entries in labelled)
        return f"{self.noun}-label pair" if has_pairs else self.noun

    @property
    def patient_id_warning(self) -> str:
        """The consequence of missing patient IDs; "" if none is missing."""
        if all(self.patients):
            return ""
        unit = self.classes.unit
        missing = "There are no patient IDs."
        if any(self.patients):
            missing = f"Some {unit}s have no patient ID: a sample is one patient, or one such {unit}."
        return f"{missing} Without IDs, one patient's {unit}s can be in both training and test data."

    @cached_property
    def _samples(self) -> Samples:
        return Samples(self.classes, self.images.labels.numpy(), self.patients)

    @cached_property
    def _accepted(self) -> Samples:
        """The samples that get a prediction."""
        return self._samples.without(self.is_ood)

    @property
    def class_nouns(self) -> tuple[str, str]:
        """The singular and plural noun for this model's classes."""
        return ("finding", "findings") if self.classes.is_multilabel else ("class", "classes")

    @cached_property
    def table(self) -> Table:
        """The figures on the samples that get a prediction. `overview` has those on all samples."""
        others = {name: logits for name, logits in self.logits.items() if name != OWN_MODEL}
        figures = [*evaluate(self._accepted, others, metrics=(*MODEL_METRICS, SENSITIVITY, SPECIFICITY))]
        figures += [*self._own_model_figures(), *self._accuracy_figures(), *self._subgroup_figures()]
        if self.is_ood is not None:
            for label, (refused, _), patients in self._count_abstentions(self._samples):
                figures += proportion(RELEASE, "abstention_rate", refused, patients, label)
        for label, name, _, detected, alarms in self.threshold_results():
            figures += proportion(RELEASE, SENSITIVITY, detected.flagged, detected.patients, label, name)
            figures += proportion(RELEASE, "false_positive_rate", alarms.flagged, alarms.patients, label, name)
        return Table(figures)

    @property
    def _shared(self) -> Samples:
        return replace(self._accepted, shared=self._held_out.own_classes)

    def _own_model_figures(self) -> list[Figure]:
        """Compare the own model with the release, both restricted to the own model's classes."""
        if OWN_MODEL not in self.logits:
            return []
        untrained = self.untrained_classes()
        release = ON_OWN_CLASSES if untrained else RELEASE
        logits = {release: self._mask(self.logits[RELEASE]), OWN_MODEL: self._mask(self.logits[OWN_MODEL])}
        table = evaluate(self._shared, logits, [(release, OWN_MODEL)], MODEL_METRICS)
        return [figure for figure in table if figure.label not in untrained]

    def _accuracy_figures(self) -> Iterator[Figure]:
        """Score all models, without and with adjustment to the hospital's prevalence."""
        logits = self.masked_logits
        # Leave-one-out: an image's own label is not counted in its prior, since it would leak into its prediction.
        log_prior = np.log(self.prevalence.weights(self.classes, leave_out=self._accepted.labels))
        adjusted = {name: values + log_prior for name, values in logits.items()}
        adjusted[RELEASE] -= log_factors(self.odds_factors, self.classes)
        pairs = [(RELEASE, OWN_MODEL)] if OWN_MODEL in logits else []
        yield from evaluate(self._shared, logits, metrics=[ACCURACY])
        for figure in evaluate(self._shared, adjusted, pairs, (ACCURACY, SENSITIVITY)):
            if figure.metric == ACCURACY or (figure.model, figure.minus) == (RELEASE, ""):
                yield figure._replace(metric=f"adjusted_{figure.metric}")

    def _subgroup_figures(self) -> Iterator[Figure]:
        for name, (mask, patients) in self.subgroups.items():
            table = evaluate(self._accepted.subset(mask), {RELEASE: self.logits[RELEASE][mask]}, metrics=[AUROC])
            yield from (figure._replace(subgroup=name, samples=patients) for figure in table if not figure.label)

    @cached_property
    def subgroups(self) -> dict[str, tuple[Mask, int]]:
        """The samples of each subgroup, such as "sex: female", and how many of its patients get a prediction."""
        records = self.images.records
        subgroups = {}
        for attribute, value in sorted({entry for record in records for entry in record.subgroups.items()}):
            mask = np.array([record.subgroups.get(attribute) == value for record in records])
            if value and (patients := count_patients(self._accepted.without(~mask).labels, self.patients)):
                subgroups[f"{attribute}: {value}"] = mask, patients
        return subgroups

    @cached_property
    def decisions(self) -> list[ClassDecisions]:
        """The decisions on patients' mean scores: on the critical class if it occurs, then by rising sensitivity."""
        return sorted(
            self._count_decisions(self._samples),
            key=lambda row: (not row.with_class.total, row.label != self.critical, row.sensitivity),
        )

    def _count_decisions(self, samples: Samples) -> Iterator[ClassDecisions]:
        abstentions = {label: counts for label, counts, _ in self._count_abstentions(samples)}
        for label, is_positive, scores in self._patient_scores(samples.without(self.is_ood)):
            if self.is_ood is not None and (thresholds := self._thresholds.get(label)):
                with_class, without_class = (
                    DecisionCounts.from_scores(Counter(scores[mask].tolist()).items(), thresholds, refused)
                    for mask, refused in zip((is_positive, ~is_positive), abstentions[label], strict=True)
                )
                yield ClassDecisions(label, with_class, without_class)

    def _count_abstentions(self, samples: Samples) -> Iterator[tuple[str, list[int], int]]:
        """Yield each class, its positive and its negative patients who get no prediction, and all its positives."""
        for every, kept in zip(samples.sides, samples.without(self.is_ood).sides, strict=True):
            refused = [every.positives.sum() - kept.positives.sum(), every.negatives.sum() - kept.negatives.sum()]
            yield every.label, [*map(int, refused)], int(every.positives.sum())

    @property
    def is_averaged(self) -> bool:
        """Whether a patient has several images or cases."""
        known = [*filter(None, self.patients)]
        return len(set(known)) < len(known)

    @cached_property
    def image_decisions(self) -> list[ClassDecisions]:
        """The decisions of `predict` and `serve`, which see one image or case at a time; ordered as `decisions`."""
        single_images = replace(self._samples, patients=[""] * len(self.images))
        by_label = {row.label: row for row in self._count_decisions(single_images)}
        return [by_label[row.label] for row in self.decisions]

    def decision_summary(self) -> Verdict:
        """State the decisions on the leading class, or why there are none."""
        weakest = f"Lowest sensitivity: {next(iter(self.class_sentences()), '')}"
        if self.is_ood is None:
            text = f"It has no out-of-distribution detector. {weakest}"
            return Verdict("warn", f"{self.subject.capitalize()} makes no decisions", text)
        if self.points is None:
            text = f"This page is written before the release gets its thresholds. {weakest}"
            return Verdict(
                "plain", "To see the decisions, fetch the finished release and run datavector evaluate", text
            )
        if not self.decisions:
            text = f"It has no thresholds, which come from the hospitals' evaluations. {weakest}"
            return Verdict("warn", f"{self.subject.capitalize()} makes no decisions", text)
        first = self.decisions[0]
        text = f"Of {first.describe_others(self.total_noun)}."
        by_image = self.image_decisions[0]
        if self.is_averaged:
            text += f" {describe_averaging(self.classes.unit)} Of {by_image.describe_patients(self.classes.unit)}."
        is_weak = min(first.sensitivity, by_image.sensitivity) < MIN_GOOD_SENSITIVITY
        lacks_critical = self.critical not in ("", first.label)
        if lacks_critical:
            text += f" No {self.noun} with {self.critical}, which must not be overlooked, has a decision on it."
        return Verdict(
            "warn" if is_weak or lacks_critical else "plain", f"Of {first.describe_patients(self.noun)}", text
        )

    def class_sentences(self) -> list[str]:
        """Describe the release's sensitivity for each class, the lowest first."""
        present = [result for result in self.by_class() if result.patients]
        sentences = []
        for result in sorted(present, key=lambda result: result.true_positives / result.patients):
            patients = format_count(result.patients, self.noun)
            text = f"Of {patients} with {result.label}, {_count_with_verb(result.true_positives)} detected"
            if result.abstentions:
                text += f", and {result.abstentions} got no prediction"
            if self.classes.is_multilabel:
                text += (
                    f", with {format_count(result.false_positives, 'false positive')} among {result.negatives} others"
                )
            sentences.append(f"{text}.")
        return sentences

    def overall_sentences(self) -> list[str]:
        """Describe the overall accuracy, the majority-class baseline, absent classes and abstentions."""
        results = self.by_class()
        sentences = []
        if not self.classes.is_multilabel:
            correct = sum(result.true_positives for result in results)
            patients = sum(result.patients for result in results)
            majority = max(results, key=lambda result: result.patients)
            total = format_count(patients, self.total_noun)
            if self.total_noun != self.noun:
                total += f" of {format_count(count_patients(self.images.labels, self.patients), self.noun)}"
            caveat = ", if a refusal counts as wrong" if any(result.abstentions for result in results) else ""
            sentences.append(f"{self.subject.capitalize()} is correct for {correct} of {total}{caveat}.")
            sentences.append(f"Always predicting {majority.label} would be correct for {majority.patients}.")
        if absent := [result.label for result in results if not result.patients]:
            sentences.append(f"No evaluated {self.noun} has {format_list(absent)}.")
        if self.is_ood is not None:
            images = format_count(len(self.images), self.classes.unit)
            flagged = int(self.is_ood.sum()) or "none"
            sentences.append(f"{self.subject.capitalize()} flags {flagged} of {images} as out of distribution.")
            if self.is_ood.any():
                sentences.append(f"The tables below are of the other {(~self.is_ood).sum():,}.")
        return sentences

    def by_class(self) -> list[ClassResult]:
        """Read the release's results for each class or finding from the table, in the model's output order."""
        results = []
        for label, _, scores in self._patient_scores(self._accepted):
            refused, _ = self.table.counts(RELEASE, "abstention_rate", label=label)
            detected, positives = self.table.counts(RELEASE, SENSITIVITY, label=label)
            cleared, negatives = self.table.counts(RELEASE, SPECIFICITY, label=label)
            results.append(
                ClassResult(label, positives + refused, refused, negatives, detected, negatives - cleared, scores.sum())
            )
        return results

    def threshold_results(self) -> list[ThresholdResult]:
        """Evaluate all thresholds of the release on these patients."""
        results: list[ThresholdResult] = []
        for label, is_positive, scores in self._patient_scores(self._accepted):
            results += evaluate_thresholds(label, is_positive, scores, (self.points or {}).get(label, {}))
        return results

    def threshold_shortfalls(self) -> list[str]:
        """Describe the thresholds that perform significantly worse here than the release states."""
        return [sentence for result in self.threshold_results() for sentence in result.shortfalls()]

    def curves(self) -> dict[str, Curves]:
        """Compute the release's plots for each class or finding that has an AUROC."""
        classes = self._patient_scores(self._accepted)
        ranked = (entry for entry in classes if self.table.get(RELEASE, AUROC, label=entry[0]))
        return {label: Curves.compute(is_positive, scores) for label, is_positive, scores in ranked}

    def model_lines(self) -> list[list[str]]:
        """Format each model's MODEL_METRICS, below a header."""
        lines = [["model", "balanced accuracy", f"{self.class_nouns[1]} included", "mean AUROC", "mean Brier score"]]
        for name in (RELEASE, ON_OWN_CLASSES, OWN_MODEL, BASE):
            if balanced := self.table.get(name, BALANCED_ACCURACY):
                auroc = self.table.get(name, AUROC)
                area = format_percent_interval(auroc and auroc.estimate)
                area += f" over {auroc.classes}" if auroc and auroc.classes != balanced.classes else ""
                accuracy = format_percent_interval(balanced.estimate, decimals=1)
                brier = "{:.3f} ({:.3f} to {:.3f})".format(*self.table.estimate(name, BRIER_SCORE) or ())
                lines.append([self.name_subject(name), accuracy, self._format_coverage(balanced), area, brier])
        return lines

    def subgroup_lines(self) -> list[list[str]]:
        """Format the release's mean AUROC in each subgroup, below a header."""
        lines = [["subgroup", f"{self.noun}s", f"mean AUROC of {self.subject}", f"{self.class_nouns[1]} included"]]
        for name, (_, patients) in self.subgroups.items():
            auroc = self.table.get(RELEASE, AUROC, subgroup=name)
            area = format_percent_interval(auroc and auroc.estimate)
            lines.append([name, str(patients), area, self._format_coverage(auroc)])
        return lines

    def _format_coverage(self, figure: Figure | None) -> str:
        """Format how many of the classes a mean covers, such as "3 of 5"."""
        return f"{figure.classes if figure else 0} of {len(self.classes.output_names)}"

    def adjusted_sentence(self) -> str:
        """Compare the release with the own model, both adjusted to the hospital's prevalence; "" without that."""
        gain = self.table.estimate(RELEASE, "adjusted_accuracy", minus=OWN_MODEL)
        if gain is None:
            return ""
        points = format_difference(gain, " points of adjusted accuracy")
        return f"{self.subject.capitalize()} is {Outcome.of(gain)} than {OWN_MODEL}: {points}."

    @cached_property
    def contradiction_warning(self) -> str:
        """Say on which classes the release is clearly worse than chance; "" if there are none."""
        finding = self.overview.held_out.contradiction
        if not finding:
            return ""
        return f"Here {finding}. Check that no labels are swapped; if they are right, do not use the model here."

    def untrained_classes(self) -> list[str]:
        """List the classes or findings that the own model was not trained on."""
        is_trained = self._held_out.own_classes[self.classes.output_slice]
        return [label for label, trained in zip(self.classes.output_names, is_trained, strict=True) if not trained]

    @property
    def subject(self) -> str:
        """The name of the evaluated model, which has the key RELEASE."""
        return PERSONALISED if is_personalised(self.version) else RELEASE

    def name_subject(self, text: str) -> str:
        """Rename the release in a model's name, if the evaluated model is personalised."""
        return text.replace(RELEASE, self.subject)

    @cached_property
    def _held_out(self) -> HeldOut:
        return HeldOut(
            self.classes,
            self.images.labels.numpy(),
            self.patients,
            self.logits[RELEASE],
            self.logits.get(OWN_MODEL),
            find_trained_classes(self.classes, self.training_counts),
            None if self.points is None else self._thresholds,
            release_abstains=self.is_ood,
            suppressed=self.suppressed,
        )

    @cached_property
    def personalised(self) -> CrossValidation | None:
        """A preview of what the setting `personalised_model` would give; None if it would give no model."""
        can_combine = self.subject == RELEASE and OWN_MODEL in self.logits
        if not (can_combine and self.is_independent) or self._held_out.why_unusable():
            return None
        preview = CrossValidation.run(self._held_out)
        return replace(preview, changes=()) if self.is_ood is None else preview  # no detector, no decisions

    @cached_property
    def overview(self) -> Overview:
        test = self._held_out
        if self.subject == RELEASE and not self.counterpart:
            return Overview.of(test, predictions_of(test, self.personalised), is_preview=bool(self.personalised))
        servable = {self.subject: Predictions(self.logits[RELEASE], self.is_ood)}
        if self.counterpart and self.subject == RELEASE:
            servable[PERSONALISED] = self.counterpart.predictions
            test = replace(test, release_thresholds=self.counterpart.thresholds)  # the fetched ones may be older
        elif self.counterpart:
            release = self.counterpart.predictions
            test = replace(test, release_logits=release.logits, release_abstains=release.abstained)
            servable = {RELEASE: release, **servable}
        return Overview.of(test, servable)

    @property
    def built_report(self) -> Path | None:
        """The report of the evaluated release's personalised model, if that is built."""
        return (
            self.counterpart.folder.absolute() / REPORT_FILE if self.counterpart and self.subject == RELEASE else None
        )

    def verdict(self) -> Verdict:
        if self.is_revoked:
            return REVOKED
        return advise(self.overview, critical=self.critical, is_independent=self.is_independent)

    @property
    def model_warning(self) -> str:
        return model_warning(self.suppressed, is_interim=self.is_interim)

    @property
    def _thresholds(self) -> dict[str, dict[str, float]]:
        return {
            label: {name: point["threshold"] for name, point in points.items()}
            for label, points in (self.points or {}).items()
        }

    @cached_property
    def image_folder(self) -> str:
        """The folder that has all images."""
        files = (path for record in self.images.records for path, _ in record.image_refs)
        return os.path.commonpath({os.path.dirname(os.path.abspath(path)) for path in files})  # noqa: PTH100, PTH120

    def error_examples(self) -> list[ErrorExample]:
        """List the release's most confident errors. A case is represented by its most influential image."""
        samples, labels, predictions, confidences = self._errors()
        most_confident = np.argsort(-confidences, kind="stable")[:MAX_ERROR_EXAMPLES]
        sources = [source for record in self.images.records for source in record.image_refs]
        examples = []
        for rank, index in enumerate(most_confident):
            image_index = samples[index]
            if self.key_images is not None:
                image_index = self.key_images[samples[index], predictions[index]]
            file, frame = sources[image_index]
            path = os.path.relpath(file, self.image_folder)
            square = self.images.images[int(image_index)].numpy()
            examples.append(
                ErrorExample(
                    image_url=png_data_url(square),
                    name=f"{path}, frame {frame}" if frame else path,
                    label=self.classes[labels[index]],
                    prediction=self.classes[predictions[index]],
                    confidence=confidences[index],
                    heatmap_url=self._heatmap_url(square, predictions[index]) if rank < MAX_HEATMAPS else "",
                )
            )
        return examples

    def _heatmap_url(self, square: NDArray[np.uint8], predicted_class: int) -> str:
        if self.explain is None:
            return ""
        heatmap = self.explain(square, predicted_class // 2 if self.classes.is_multilabel else predicted_class)
        return png_data_url(heatmap.overlay(Image.fromarray(square.transpose(1, 2, 0))))

    def confusion_matrices(self) -> Iterator[tuple[Sequence[str], list[list[tuple[int, float]]]]]:
        """Yield the class names and cells of the release's confusion matrix; if multi-label, of each finding's."""
        labels = self._accepted.entries.labels
        predictions, _ = most_probable(labels, self._accepted.scores(self.logits[RELEASE]), self.classes.softmax_size)
        confusion = confusion_matrix(labels, predictions, len(self.classes))
        for start in range(0, len(self.classes), self.classes.softmax_size):
            group = slice(start, start + self.classes.softmax_size)
            yield [*self.classes][group], confusion_cells(confusion[group, group])

    def write(self, path: Path) -> None:
        """Write the HTML page, readable only by its owner because it shows patient images."""
        error_count = len(self._errors()[0])
        template = Path(__file__).with_name("comparison.html")
        page = render(
            template,
            comparison=self,
            error_count=error_count,
            format_rate=format_rate,
            release=RELEASE,
            own_model=OWN_MODEL,
        )
        with atomic_write(path, mode=0o600) as file:
            file.write(page.encode(errors="backslashreplace"))

    def write_curves(self, path: Path) -> None:
        """Write the page's ROC curves and calibration plots as an SVG file."""
        with atomic_write(path, mode=0o600) as file:
            file.write(render(Path(__file__).with_name("curves.html"), comparison=self, release=RELEASE).encode())

    def _errors(self) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.int64], NDArray[np.float64]]:
        """Return the sample index, label, prediction and confidence of each of the release's errors."""
        samples, labels = known_labels(self._accepted.labels)
        probabilities = softmax(self.logits[RELEASE], self.classes.softmax_size)
        predictions, confidences = most_probable(labels, probabilities[samples], self.classes.softmax_size)
        is_wrong = predictions != labels
        return samples[is_wrong], labels[is_wrong], predictions[is_wrong], confidences[is_wrong]

    def _patient_scores(self, samples: Samples) -> Iterator[tuple[str, Mask, Array]]:
        """Yield per class or finding its name, which labelled patients have it, and the release's probabilities."""
        scores = samples.scores(self.logits[RELEASE])
        for label, column, positives, negatives in samples.sides:
            yield label, positives[positives | negatives], scores[positives | negatives, column]

    @property
    def masked_logits(self) -> dict[str, FloatArray]:
        """The models' logits, for the own model with its untrained classes masked."""
        return {name: self._mask(logits) if name == OWN_MODEL else logits for name, logits in self.logits.items()}

    def _mask(self, logits: FloatArray) -> FloatArray:
        return np.where(self._held_out.own_classes, logits, MASKED_LOGIT)


def _count_with_verb(number: int) -> str:
    """Format "none was", "1 was" or "2 were"."""
    return f"{number or 'none'} {'was' if number < 2 else 'were'}"
