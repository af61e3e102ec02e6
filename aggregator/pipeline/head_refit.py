"""Refits the linear head of a merged model in closed form, in two stages.

1. The *provisional* head is fitted on the reference set, shrunk towards the *merged head*, which results from merging
   the vectors. If hospitals keep their heads (`BaseModelFolder.has_local_layers`), it is shrunk towards zero.
2. The *final* head is fitted on the feature statistics that hospitals upload when they evaluate the model, shrunk
   towards the provisional head. Hospitals compute these statistics in a low-dimensional *projection* of the features.

Called by `VersionBuilder.refit_head`, after the merge. Next, the job screens the new vectors and writes the release.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from aggregator.control.planning.final_head import MIN_HOSPITALS_FOR_HEAD, degrees_of_freedom, missing_statistics_reason
from aggregator.pipeline.reference_set import ReferenceSet, embed_for_screening
from aggregator.pipeline.screening import StatisticsRule, find_contradicting_hospitals
from aggregator.pipeline.swapped_classes import find_swapped_classes
from aggregator.pipeline.untrained_classes import find_untrained, suppress
from aggregator.resources.version import HeadReport
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.training_recipe import Recipe
from datavector.artifacts.vector import open_vector
from datavector.evaluation.classification import balanced_accuracy, mean_accuracy_margins
from datavector.evaluation.patient_counts import EvaluationResults
from datavector.head.discriminant import average_with_discriminant
from datavector.head.linear import LinearHead, is_one_vs_rest, one_vs_rest_classes
from datavector.head.nested_statistics import allowed_dimensions, impute_missing_dimensions, without_padding
from datavector.head.private_statistics import ClippingFrame, GuestStatistics, effective_statistics_by_guest
from datavector.head.ridge import (
    FeatureStatistics,
    cap_participant_weights,
    choose_projection,
    is_solvable,
    pool_balanced,
    pool_statistics,
)
from datavector.labels import count_images

# Ridge penalty that shrinks the provisional head towards the merged head.
PROVISIONAL_RIDGE_PENALTY = 20.0
# Lowest ridge penalty if some dimensions are imputed. With 0.01, knee and skin lose 0.7 and 0.8 points of accuracy.
IMPUTED_RIDGE_PENALTY = 0.1
NO_GUESTS = GuestStatistics()


@dataclass(frozen=True, eq=False)
class HeadRefit:
    """The result of refitting a version's head.

    Attributes:
        head: The head's tensors by name. Empty if the model has no single linear head; the merged head then stays.
        projection: The projection in which hospitals compute feature statistics, shape (dimensions, features). It has
            no rows if no statistics can be collected.
        report: How the head was obtained.
        held_out_results: Evaluation results on the held-out part of the reference set; None without a reference set.
        screening_results: Evaluation results on `ReferenceSet.for_screening`, which may include the training part. They
            serve only to compare models with each other.
        features: The head's inputs for the whole reference set, shape (images, features).
        frame: The centre and clipping norm for guests' DP queries; None if guests cannot be queried.
        untrained: The classes or findings of which the head has seen no example. It never predicts them.
        excluded: Why the statistics of a hospital or guest are not used, by name.
    """

    head: Mapping[str, FloatArray]
    projection: FloatArray
    report: HeadReport
    held_out_results: EvaluationResults | None
    screening_results: EvaluationResults | None
    features: FloatArray | None = None
    frame: ClippingFrame | None = None
    untrained: Sequence[str] = ()
    excluded: Mapping[str, str] = field(default_factory=dict)


class FinalHead(NamedTuple):
    """The head that statistics give, which may be the provisional one, and the reason for each that is excluded."""

    head: LinearHead
    report: HeadReport
    excluded: Mapping[str, str]


def fit_head(
    base: BaseModelFolder,
    weights: Path,
    vectors: Sequence[Path],
    image_counts: Sequence[int],
    statistics: Mapping[str, FeatureStatistics],
    projection: FloatArray | None = None,
    guests: GuestStatistics = NO_GUESTS,
    rare_classes: Collection[int] = (),
    rule: StatisticsRule = StatisticsRule.HARM,
) -> HeadRefit:
    """Fit the provisional head, and then the final head if there are feature statistics.

    The provisional head is kept if the final one is significantly worse on the held-out part of the reference set.

    Args:
        weights: The merged weights, including the pooled BatchNorm statistics.
        vectors: The files of the hospitals' vectors.
        image_counts: Each hospital's number of training images in the classes whose counts are not suppressed.
        statistics: Projected feature statistics by hospital.
        projection: The projection of this backbone, if one was chosen earlier; shape (dimensions, features).
        guests: Guests' noisy feature statistics. They are used only in addition to hospitals' statistics.
        rare_classes: The indices of the classes on which no hospital has trained.
    """
    if not base.head:
        report = HeadReport(kind="merged", note="the model has no single linear head")
        return HeadRefit({}, np.empty((0, 0), dtype=np.float32), report, None, None)
    merged = replace(MergedModel.load(base, weights), rule=rule)
    reference = merged.reference

    # 1. Fit the provisional head.
    head, report = merged.fit_provisional_head()
    if reason := missing_statistics_reason(base, image_counts):
        report = report.model_copy(update={"note": reason})

    # 2. Choose the projection and the guests' clipping, once for a backbone: uploaded statistics depend on both.
    if projection is None:
        heads = [] if base.has_local_layers else hospital_heads(base, vectors)
        projection = merged.choose_projection(head, heads, image_counts)
    frame = guests.frame
    needs_frame = frame is None and len(projection) > 0  # without dimensions, guests have nothing to send
    if reference and needs_frame:
        frame = ClippingFrame.fit(*reference.train.labelled_features(head, projection))

    # 3. Fit the final head on the statistics that pass screening, and take it unless it is clearly worse.
    results = merged.evaluate_held_out(head)
    excluded: Mapping[str, str] = {}
    if statistics:
        statistics = {name: without_padding(sums) for name, sums in statistics.items()}
        excluded = merged.screen(head, projection, statistics)
        final_head, final_report, excluded = merged.fit_final_head(
            head, report, projection, statistics, guests, excluded
        )
        if reference and one_vs_rest_classes(base.classes).is_case_level:  # pooling a case's images shifts its logits
            final_head = reference.train.calibrate_bias(final_head)
        final_results = merged.evaluate_held_out(final_head)
        drop = _significant_drop(results, final_results, base.classes.softmax_size)
        if drop:
            cost = f"they cost {drop:.0%} of balanced accuracy on the reference set"
            report = report.model_copy(update={"note": f"the hospitals' feature statistics are excluded: {cost}"})
            excluded = {**dict.fromkeys(statistics, f"together with all others, {cost}"), **excluded}
        else:
            head = final_head
            report = final_report
            results = final_results

    # 4. Never predict a class of which the head has seen no example.
    used_statistics = [statistics[name] for name in report.hospitals]
    untrained = find_untrained(base.classes, _has_examples(base, rare_classes, used_statistics))
    head = suppress(head, untrained)
    if untrained:
        results = merged.evaluate_held_out(head)
    screening_results = reference.for_screening(base.recipe).evaluate(head) if reference else None
    features = reference.full.features if reference else None
    return HeadRefit(
        head.tensors(base), projection, report, results, screening_results, features, frame, untrained, excluded
    )


def _has_examples(
    base: BaseModelFolder, rare_classes: Collection[int], statistics: Sequence[FeatureStatistics]
) -> NDArray[np.bool_]:
    """Return for each class whether it is in the reference set, in the uploaded heads or in the statistics."""
    reference_counts = base.reference_summary.get("images", {})
    has_examples = np.array([reference_counts.get(name, 0) > 0 for name in base.classes])
    if not base.has_local_layers:
        has_examples |= ~np.isin(np.arange(len(base.classes)), [*rare_classes])
    for sums in statistics:
        has_examples |= (sums.counts[1::2] if is_one_vs_rest(base.classes) else sums.counts) > 0
    return has_examples


def _significant_drop(
    provisional: EvaluationResults | None, final: EvaluationResults | None, softmax_size: int
) -> float:
    """Return how much lower the final head's balanced accuracy is than the provisional head's.

    A drop within the full width of the confidence interval counts as 0: chance or different cameras can explain it.
    """
    if not provisional or not final:
        return 0.0
    drop = balanced_accuracy(provisional.confusion) - balanced_accuracy(final.confusion)
    _, half_width = mean_accuracy_margins(provisional.confusion, softmax_size)
    return drop if drop > 2 * half_width else 0.0


@dataclass(frozen=True, eq=False)
class MergedModel:
    """A merged model before its head is refitted.

    Attributes:
        head: The head as merged, or zeros if hospitals keep theirs.
        reference: The reference set, embedded by the merged backbone; None if the aggregator has none.
        recipe: The base model's training recipe.
        rule: How feature statistics are screened. It belongs to the backbone, and is none of the recipe's `rules`.
    """

    head: LinearHead
    reference: ReferenceSet | None
    recipe: Recipe
    rule: StatisticsRule = StatisticsRule.HARM

    @classmethod
    def load(cls, base: BaseModelFolder, weights: Path) -> MergedModel:
        with base.open_weights(weights) as file:
            head = LinearHead.read(file, base)
        if base.has_local_layers:  # Older agents upload theirs all the same, and these must not reach a release.
            head = LinearHead.zeros(base)
        return cls(head, ReferenceSet.load(base, weights), base.recipe)

    def evaluate_held_out(self, head: LinearHead) -> EvaluationResults | None:
        """Evaluate a head on the held-out part of the reference set, if there is one."""
        return self.reference.held_out.evaluate(head) if self.reference else None

    def fit_provisional_head(self) -> tuple[LinearHead, HeadReport]:
        """Fit a head on the reference set. Fall back to the merged head if the set is missing or has only one class.

        A case-level model also keeps the merged head if that is more accurate on the reference cases.
        """
        head = self.head
        classes = head.classes
        report = HeadReport(kind="merged", note="the aggregator has no reference set with at least two classes")
        if self.reference is None:
            return head, report
        train = self.reference.train
        rules = self.recipe.rules
        for _ in range(rules.case_level_passes if classes.is_case_level else 1):
            statistics = train.feature_statistics(head)
            if is_solvable(statistics, one_vs_rest_classes(classes).softmax_size):
                head = self.head.refit(
                    statistics, penalty=PROVISIONAL_RIDGE_PENALTY, prior_bias_fraction=rules.bias_retention
                )
                report = HeadReport(kind="site", images=len(train.labels))
        if classes.is_case_level:
            head = train.calibrate_bias(head)
            merged_head = train.calibrate_bias(self.head)
            if self.head.weight.any() and train.balanced_accuracy(merged_head) > train.balanced_accuracy(head):
                note = "the merged head is more accurate on the reference cases than a refitted one"
                return merged_head, HeadReport(kind="merged", note=note)
        return head, report

    def choose_projection(
        self, provisional_head: LinearHead, heads: Sequence[LinearHead], image_counts: Sequence[int]
    ) -> FloatArray:
        """Choose the projection, with as many rows as the largest hospital may use.

        A head needs a minimum of dimensions. The reference set supplies those that no hospital may send. Without a
        reference set, the projection is then empty.

        Args:
            heads: The hospitals' heads, if they upload them.
            image_counts: Each hospital's number of training images.
        """
        classes = one_vs_rest_classes(provisional_head.classes)
        dimensions = allowed_dimensions(max(image_counts, default=0))
        if 0 < dimensions < degrees_of_freedom(classes):
            dimensions = degrees_of_freedom(classes) if self.reference else 0
        features = self.reference.train.features if self.reference else None
        weights = [head.weight for head in heads]
        return choose_projection(provisional_head.weight, weights, features, dimensions, classes.softmax_size)

    def screen(
        self, provisional_head: LinearHead, projection: FloatArray, statistics: Mapping[str, FeatureStatistics]
    ) -> dict[str, str]:
        """Return the hospitals whose statistics, without padding, must be excluded, as {hospital: reason}."""
        if not self.reference:
            return {}
        suspects = self._find_suspects(self.reference, provisional_head, projection, statistics)
        if self.rule is StatisticsRule.SEPARATION:
            return suspects
        reference = self.reference.full
        classes = one_vs_rest_classes(provisional_head.classes)
        excluded = find_swapped_classes(statistics, reference.feature_statistics(provisional_head, projection), classes)

        def evaluate(without: Mapping[str, str]) -> EvaluationResults:
            report = HeadReport(kind="site")
            head = self.fit_final_head(provisional_head, report, projection, statistics, screened_out=without).head
            return reference.evaluate(reference.calibrate_bias(head) if classes.is_case_level else head)

        # Other faults, such as extreme values or a single class under a wrong name, must show in the head's accuracy.
        for name, suspicion in suspects.items():
            if name in excluded or len(statistics) - len(excluded) <= MIN_HOSPITALS_FOR_HEAD:
                continue
            if _significant_drop(evaluate(excluded | {name: ""}), evaluate(excluded), reference.classes.softmax_size):
                excluded[name] = f"{suspicion}, and the head is far less accurate with them"
        return excluded

    def _find_suspects(
        self,
        reference: ReferenceSet,
        provisional_head: LinearHead,
        projection: FloatArray,
        statistics: Mapping[str, FeatureStatistics],
    ) -> dict[str, str]:
        """Return the hospitals that separate two classes much less, or much more, than the reference set does."""
        classes = one_vs_rest_classes(provisional_head.classes)
        features, labels = reference.full.labelled_features(provisional_head, projection)
        reference_statistics = reference.train.feature_statistics(provisional_head, projection)
        # Only the reference set completes a hospital's statistics here: another hospital may be wrong.
        completed = {
            name: impute_missing_dimensions([sums, reference_statistics], classes.softmax_size)[0]
            for name, sums in statistics.items()
        }
        weight = provisional_head.project(projection.T).weight
        excluded = find_contradicting_hospitals(
            weight, features, labels, completed, classes, sampling_error=self.recipe.rules.tolerates_sampling_error
        )
        for name in excluded:
            if statistics[name].dimensions < min(degrees_of_freedom(classes), len(projection)):
                excluded[name] += ", perhaps only because the hospital is too small to send enough dimensions"
        return excluded

    def fit_final_head(
        self,
        provisional_head: LinearHead,
        provisional_report: HeadReport,
        projection: FloatArray,
        statistics: Mapping[str, FeatureStatistics],
        guests: GuestStatistics = NO_GUESTS,
        screened_out: Mapping[str, str] = MappingProxyType({}),
    ) -> FinalHead:
        """Fit a head on the pooled feature statistics of hospitals, guests and the reference set.

        Guests that contradict the reference set are excluded. If too few hospitals remain, the provisional head stays.

        Args:
            projection: The projection in which the statistics were computed, shape (dimensions, features).
            statistics: Projected feature statistics by hospital, without padding.
            screened_out: The result of `screen`.
        """
        reference = self.reference
        classes = one_vs_rest_classes(provisional_head.classes)
        excluded = dict(screened_out)
        if not reference:
            dimensions = max(sums.dimensions for sums in statistics.values())
            if dimensions < min(degrees_of_freedom(classes), len(projection)):
                note = "the hospitals' feature statistics have too few dimensions to separate all classes"
                return FinalHead(provisional_head, provisional_report.model_copy(update={"note": note}), excluded)
            projection = projection[:dimensions]
        projected_head = provisional_head.project(projection.T)
        reference_statistics: list[FeatureStatistics] = []
        if reference:
            # Without the reference set's statistics, accuracy on skin lesions was 4 points lower.
            reference_statistics = [reference.train.feature_statistics(provisional_head, projection)]
        accepted = {name: sums for name, sums in statistics.items() if name not in excluded}
        has_enough_hospitals = len(accepted) >= MIN_HOSPITALS_FOR_HEAD
        completed = impute_missing_dimensions([*accepted.values(), *reference_statistics], classes.softmax_size)
        accepted = dict(zip(accepted, completed, strict=False))

        guest_statistics: dict[str, FeatureStatistics] = {}
        if reference and has_enough_hospitals and guests.frame:
            noise_free = pool_statistics([*accepted.values(), *reference_statistics])
            guest_statistics, noise_stds = effective_statistics_by_guest(guests, noise_free, classes.softmax_size)
            if self.rule is StatisticsRule.HARM:
                whole_reference = reference.full.feature_statistics(provisional_head, projection)
                excluded |= find_swapped_classes(guest_statistics, whole_reference, classes, noise_stds)
            else:
                features, labels = reference.full.labelled_features(provisional_head, projection)
                excluded |= find_contradicting_hospitals(
                    projected_head.weight, features, labels, guest_statistics, classes, noise_stds
                )
            guest_statistics = {name: sums for name, sums in guest_statistics.items() if name not in excluded}

        note = "; ".join(f"the feature statistics of {name} are excluded: {why}" for name, why in excluded.items())
        contributions = [*accepted.values(), *guest_statistics.values(), *reference_statistics]
        weighted = cap_participant_weights(contributions, classes.softmax_size) if has_enough_hospitals else []
        pooled = pool_statistics(weighted) if weighted else None
        if pooled is None or not is_solvable(pooled, classes.softmax_size):
            note = note or "the hospitals' feature statistics cover only one class"
            return FinalHead(provisional_head, provisional_report.model_copy(update={"note": note}), excluded)

        penalty = self.recipe.head_ridge
        if self.head.classes.is_case_level:
            penalty = self.recipe.rules.case_level_ridge or penalty
        if any(statistics[name].dimensions < len(projection) for name in accepted):
            penalty = max(penalty, IMPUTED_RIDGE_PENALTY)
        head = self.solve_final_head(projected_head, weighted, penalty).project(projection)
        # In the order of `contributions`. The last share, that of the reference set, is not reported.
        shares = [round(float(sums.counts.sum() / pooled.counts.sum()), 3) for sums in weighted]
        report = HeadReport(
            kind="hospitals",
            hospitals=dict(zip(accepted, shares, strict=False)),
            guests=dict(zip(guest_statistics, shares[len(accepted) :], strict=False)),
            images=sum(count_images(sums.counts, classes.softmax_size) for sums in accepted.values()),
            note=note,
        )
        return FinalHead(head, report, excluded)

    def solve_final_head(
        self, prior: LinearHead, participants: Sequence[FeatureStatistics], penalty: float
    ) -> LinearHead:
        """Solve the head in the projection. Multi-label and case-level heads are binary, and gain nothing from LDA."""
        rules = self.recipe.rules
        if rules.averages_with_discriminant and not one_vs_rest_classes(prior.classes).is_multilabel:
            balanced = pool_balanced(participants)
            return average_with_discriminant(prior.refit(balanced, penalty=penalty), balanced)
        return prior.refit(pool_statistics(participants), penalty=penalty, prior_bias_fraction=rules.bias_retention)


def evaluate_merged(base: BaseModelFolder, weights: Path) -> EvaluationResults:
    """Evaluate merged weights, with a provisional head, for screening. There must be a reference set."""
    merged = MergedModel.load(base, weights)
    assert merged.reference  # noqa: S101
    head, _ = merged.fit_provisional_head()
    head = suppress(head, find_untrained(base.classes, _has_examples(base, (), ())))
    return merged.reference.for_screening(base.recipe).evaluate(head)


def evaluate_start_model(base: BaseModelFolder) -> EvaluationResults:
    """Evaluate the model that training started from, for screening. There must be a reference set."""
    weights = base.start or base.path / BASE_WEIGHTS_FILE
    with base.open_weights(weights) as file:
        return embed_for_screening(base, weights).evaluate(LinearHead.read(file, base))


def hospital_heads(base: BaseModelFolder, vectors: Sequence[Path]) -> list[LinearHead]:
    """Return the base model's head plus each vector's head delta, even for vectors retrained from a merged model."""
    with base.open() as file:
        base_head = LinearHead.read(file, base)
    heads = []
    for path in vectors:
        with open_vector(path, base) as file:
            delta = LinearHead.read(file, base)
        heads.append(LinearHead(base_head.weight + delta.weight, base_head.bias + delta.bias, base.classes))
    return heads
