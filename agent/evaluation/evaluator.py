"""Federated evaluation: the agent downloads the newest release and runs it on the hospital's images.

Only a few kilobytes are uploaded:

- Evaluation results on held-out patients.
- Feature statistics of the training images, from which the aggregator refits the head: per-class sums and the second
  moment of the backbone's features, after a projection to fewer dimensions.

The aggregator chooses both the weights and the projection, and could craft them to leak images. So the hospital's
settings bound the weights' distance from the base model, and its size bounds the number of projection dimensions.
"""

from __future__ import annotations

import hashlib
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from pathlib import Path
from typing import ClassVar

import numpy as np
import torch
from numpy.typing import NDArray

from agent.consent.answers import Answers
from agent.data.splits import is_test_split_independent
from agent.evaluation.baselines import run_baselines
from agent.evaluation.comparison_tables import write_tables
from agent.evaluation.model_comparison import Comparison
from agent.identity import Identity
from agent.releases.judgements import judge
from agent.settings import PrivacySettings
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.disclosure_ledger import EntryKind
from datavector.artifacts.base_model import BaseModelFolder, is_batchnorm_statistic
from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.artifacts.vector import open_vector
from datavector.backbones.factory import load_weights
from datavector.data import DecodedImages, ImageRecord, patient_keys
from datavector.errors import ReleaseError, UsageError
from datavector.evaluation.patient_counts import (
    MAX_SUBGROUPS,
    PatientEvaluation,
    PatientFlow,
    PatientIndex,
    count_patients,
    drop_revealing_labels,
    evaluate_logits,
    evaluate_subgroups,
    mask_ood_labels,
    softmax,
)
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.score_noise import ScoreNoise
from datavector.head.case_pooling import find_decisive_images, flag_ood_cases
from datavector.head.linear import features_by_label, is_one_vs_rest, one_vs_rest_labels
from datavector.head.nested_statistics import allowed_dimensions, leading_dimensions, pad
from datavector.head.ridge import FeatureStatistics, compute_row_statistics
from datavector.inference.heatmap import Heatmap, occlude
from datavector.inference.prevalence import Prevalence
from datavector.labels import UNKNOWN, Classes, encode_labels, keep_classes
from datavector.personalisation.overview import OWN_MODEL, RELEASE
from datavector.release.graph.ood import OodDetector
from datavector.training.activation_cache import compute_shared_activations
from datavector.training.inference import ModelOutputs, build_on_device, run_inference
from datavector.wire.causes import Cause
from datavector.wire.evaluation_reports import to_statistics_message, write_evaluation
from datavector.wire.names import EvaluationReport
from datavector.wire.poll_reply import PollReply

logger = logging.getLogger(__name__)

ANSWERED_BEFORE = "this was answered before images were excluded or replaced, and a second answer could reveal them"


class EvaluationDeclined(UsageError):
    """The hospital declines to evaluate a release; the aggregator learns only the `cause`."""

    def __init__(self, message: str, *, remedy: str, cause: Cause = Cause.INVALID_REQUEST) -> None:
        super().__init__(message, remedy=remedy)
        self.cause = cause


@dataclass(frozen=True)
class ReleaseEvaluator:
    """Evaluates releases and uploads the results. Hospitals that require differential privacy use `GuestEvaluator`.

    Attributes:
        max_per_day: the maximum number of evaluations in 24 hours.
        state: the agent's state folder, which holds the ledger, and gets the local HTML report.
        vector: the file of the hospital's vector; None for an evaluation-only hospital.
        announced: the number of training images per class, as uploaded with the vector; 0 for a suppressed class.
        load_images: returns the decoded images of a split.
        held_out: name of the split to evaluate on: "test", or "val" if there is no test split.
        records: all images of the hospital, with their splits.
        has_complete_history: False if held-out patients may have been trained on before the agent began to record its
            training patients.
        about: the hospital's description of its dataset, by model card field.
        feature_dtype: of the forward passes for the feature statistics. Evaluation results always use float32.
    """

    IDLE_MESSAGE: ClassVar = "there is no new release to evaluate"

    settings: PrivacySettings
    max_per_day: int
    client: Client
    state: StateFolder
    base: BaseModelFolder
    vector: Path | None
    announced: Sequence[int]
    load_images: Callable[[str], DecodedImages]
    held_out: str
    device: torch.device
    records: Sequence[ImageRecord]
    has_complete_history: bool = True
    about: Mapping[str, str] = field(default_factory=dict)
    feature_dtype: torch.dtype = torch.float32

    def skip_reason(self, poll: PollReply) -> str:
        """Explain why the evaluation must wait for the daily limit, or return "". Declined ones do not count."""
        # Each report has exactly one ledger entry in the state "sending", and only that entry holds the payload.
        entries = [*self.state.ledger.recent(EntryKind.EVALUATION)]
        sent = {
            entry.sha256 for entry in entries if entry.state == "sending" and "refusal" not in (entry.payload or {})
        }
        # Failed attempts with the same bytes, as while the aggregator's disk is full, disclose nothing more.
        delivered = Counter(entry.sha256 for entry in entries if entry.state == self.client.SUCCESS_STATE)
        evaluations_today = sum(max(1, delivered[sha256]) for sha256 in sent)
        if evaluations_today < self.max_per_day:
            return ""
        return f"{poll.version} is evaluated later: evaluation.max_per_day allows {self.max_per_day} in 24 hours"

    def evaluate(self, poll: PollReply, folder: Path) -> str:
        """Evaluate a release and upload the report, or the reason for declining.

        Args:
            poll: the aggregator's description of the release; its version must be set.
            folder: temporary location for the release's weights. They are left there if a retraining needs them.
        Returns:
            A summary for the log, with the aggregator's reply.
        """
        try:
            report = self._build_report(poll, folder / "weights.safetensors")
        except EvaluationDeclined as declined:
            logger.warning("declined to evaluate %s: %s", poll.version, declined)
            reply = send_report(self.client, EvaluationReport(version=poll.version, refusal=declined.cause), self.base)
            return f"not evaluated: {declined}; told the aggregator so ({reply})"
        reply = send_report(self.client, report, self.base)
        if report.HasField("validation"):  # the held-out results, whether from the test or the validation split
            return reply
        minimum = self.settings.min_class_size
        if self.base.classes.is_multilabel:
            shortage = f"no finding has {minimum} positive and {minimum} negative held-out patients"
        else:
            shortage = f"no class has {minimum} held-out patients"
        return f"{reply}; no evaluation results are sent, as {shortage}"

    def _build_report(self, poll: PollReply, weights_file: Path) -> EvaluationReport:
        """Download the release to `weights_file`, run it, write the local HTML page, and build the report."""
        answers = Answers(self.state)
        if answers.is_version_closed(poll.version):
            raise EvaluationDeclined(
                ANSWERED_BEFORE, remedy="the next release is evaluated as usual", cause=Cause.IMAGES
            )
        projection = read_projection(poll, self.base)
        sends_statistics = bool(len(projection) and self.vector)
        ood_detector = read_ood_detector(poll, self.base)
        network = build_on_device(self.base, self.device)
        fetch_weights(self.client, poll, weights_file)
        try:
            if self.vector:  # without a vector there is nothing to compare with, but no feature statistics are sent
                require_near_base(self.base, self.vector, weights_file, self.settings.max_update_norm_ratio)
            load_weights(network, self.base, weights_file)
            if sends_statistics:
                answers.note_backbone(poll.version, self.base, weights_file)
        finally:
            if not poll.retrains_from_release:
                weights_file.unlink()
        report = EvaluationReport(version=poll.version)
        if sends_statistics and answers.are_statistics_closed(poll.version):
            logger.warning("declined to send feature statistics for %s: %s", poll.version, ANSWERED_BEFORE)
            sends_statistics = False
        held_out_images = self.load_images(self.held_out)
        if len(held_out_images):
            # The outputs of the frozen layers are computed once, for the release and for the two baseline models.
            inputs = compute_shared_activations(self.base, held_out_images.images, weights_file.parent, self.device)
            outputs = run_inference(
                network,
                self.base,
                inputs,
                case_sizes=held_out_images.case_sizes,
                device=self.device,
                block=ood_detector.block if ood_detector else 0,
            )
            is_ood = self._detect_ood(outputs, held_out_images, ood_detector) if ood_detector else None
            if evaluation := self._evaluate(held_out_images, outputs.logits.numpy(), is_ood):
                write_evaluation(report, evaluation)
            baselines = run_baselines(
                self.base, self.vector, inputs, held_out_images.case_sizes, self.state.baselines, self.device
            )
            # Heat maps take 300 predictions, which is too much for a version that these statistics will replace.
            explain = None if sends_statistics else partial(self._compute_heatmap, network)
            self._write_local_report(poll, held_out_images, outputs, baselines, is_ood, explain)
        if sends_statistics:
            training = self.load_images("train")
            outputs = run_inference(network, self.base, training.images, device=self.device, dtype=self.feature_dtype)
            statistics = self._feature_statistics(outputs, training, projection)
            if statistics is not None:
                report.sums.CopyFrom(to_statistics_message(statistics))  # `sums`: the feature statistics
        return report

    def _compute_heatmap(self, network: torch.nn.Module, square: NDArray[np.uint8], index: int) -> Heatmap:
        classes = self.base.classes
        outputs = run_inference(network, self.base, torch.from_numpy(occlude(square)), device=self.device)
        probabilities = softmax(outputs.image_logits.numpy(), classes.softmax_size)[:, classes.output_slice]
        return Heatmap.from_probabilities(probabilities, index, is_multilabel=classes.is_multilabel)

    def _write_local_report(
        self,
        poll: PollReply,
        images: DecodedImages,
        outputs: ModelOutputs,
        baselines: Mapping[str, FloatArray],
        is_ood: NDArray[np.bool_] | None,
        explain: Callable[[NDArray[np.uint8], int], Heatmap] | None,
    ) -> None:
        """Judge the release, and write the HTML page that compares its `outputs` with the `baselines`' logits."""
        classes = self.base.classes
        key_images = None  # per case and class, the image that influences the prediction most
        if classes.is_case_level:
            key_images = find_decisive_images(
                outputs.image_logits.numpy(), images.case_sizes, is_multilabel=classes.is_multilabel
            )
        untrained = [label for label in classes.output_names if label in poll.untrained]
        comparison = Comparison(
            poll.version,
            classes,
            images,
            {RELEASE: outputs.logits.numpy(), **baselines},
            Prevalence.count(self.records, classes, "this hospital"),
            note="" if self._is_test_set_independent else f"These {classes.unit}s may have influenced training.",
            training_counts=self.announced,
            is_ood=is_ood,
            key_images=key_images,
            explain=explain,
            suppressed=untrained,
            is_provisional=poll.is_provisional,
            is_independent=self._is_test_set_independent,
        )
        judge(self.state, poll.version, comparison.overview.held_out.contradiction, self.records)
        comparison.write(self.state.page)
        write_tables(comparison, self.state.page)
        gain = comparison.overview.gains.get((RELEASE, OWN_MODEL))
        if gain and gain.is_clearly_worse and not gain.is_clearly_better:
            logger.warning("%s is worse than this hospital's own model: see %s", poll.version, self.state.page)

    def _detect_ood(self, outputs: ModelOutputs, images: DecodedImages, detector: OodDetector) -> NDArray[np.bool_]:
        """Flag each image, or case, that is out of distribution, so that the release abstains."""
        features = outputs.features if outputs.block_features is None else outputs.block_features
        is_far = detector.distances(features.numpy()) >= 1  # distances are scaled so that 1 is the threshold
        image_logits = outputs.image_logits.numpy()
        return flag_ood_cases(is_far, image_logits, images.case_sizes, is_multilabel=self.base.classes.is_multilabel)

    def _evaluate(
        self, images: DecodedImages, logits: FloatArray, is_ood: NDArray[np.bool_] | None
    ) -> PatientEvaluation | None:
        """Compute the patient-level evaluation results; None if every class is too small to report.

        Args:
            is_ood: per image or case, whether the release abstains; None if it has no OOD detector.
        """
        labels = images.labels.numpy()
        patients = [record.group for record in images.records]
        min_patients = self.settings.min_class_size
        noise = score_noise(self.state, images)
        results = evaluate_logits(labels, logits, patients, min_patients=min_patients, is_ood=is_ood, noise=noise)
        if not (results.confusion.any() or (results.ood_patients is not None and results.ood_patients.any())):
            return None
        attributes = [record.subgroups for record in images.records]
        non_abstained_labels = labels if is_ood is None else mask_ood_labels(labels, is_ood)
        subgroups = evaluate_subgroups(non_abstained_labels, logits, patients, attributes, min_patients, noise)
        largest_subgroups = sorted(subgroups, key=lambda name: -subgroups[name].sum(axis=(1, 2)).max())[:MAX_SUBGROUPS]
        reported = {name: subgroups[name] for name in largest_subgroups}
        is_reportable = PatientIndex.from_labels(labels, patients).reportable_classes(logits.shape[1], min_patients)
        evaluated_labels = keep_classes(non_abstained_labels, is_reportable | (results.rare_classes is not None))
        # Abstentions are reported too, but not those of suppressed classes.
        reported_labels = np.where(evaluated_labels == UNKNOWN, keep_classes(labels, is_reportable), evaluated_labels)
        return PatientEvaluation(
            results,
            reported,
            self.about,
            untouched=self._is_test_set_independent,
            flow=self._patient_flow(count_patients(reported_labels, patients)),
            people=count_patients(evaluated_labels, patients),
            patient_ids=PatientIds.from_ids(record.group for record in self.records),
        )

    @property
    def _is_test_set_independent(self) -> bool:
        return self.held_out == "test" and self.has_complete_history and is_test_split_independent(self.records)

    def _patient_flow(self, reported: int) -> PatientFlow:
        """Count the patients for a CONSORT-style flow diagram: not held out, held out, and held out but in no result.

        The first count includes patients who only served to select the epoch. The first and the last count are rounded
        up to multiples of `smallest_class`, because exact ones could reveal a rare class.

        Args:
            reported: the patients who are in a result, if only as an abstention.
        """

        def count(records: Sequence[ImageRecord]) -> int:
            encoded = encode_labels([record.labels for record in records], self.base.classes)
            return count_patients(encoded, [record.group for record in records])

        min_patients = self.settings.min_class_size
        training_count = count([record for record in self.records if record.split != self.held_out])
        held_out_count = count([record for record in self.records if record.split == self.held_out])
        unreported = _round_up(held_out_count - reported, min_patients)
        return PatientFlow(_round_up(training_count, min_patients), reported + unreported, unreported)

    def _feature_statistics(
        self, outputs: ModelOutputs, images: DecodedImages, projection: FloatArray
    ) -> FeatureStatistics | None:
        """Compute the feature statistics to upload, after checking the aggregator's projection."""
        if not np.allclose(projection @ projection.T, np.eye(len(projection)), atol=1e-3):
            raise EvaluationDeclined("its projection is not orthonormal", remedy="ask the aggregator's team")
        is_announced = np.array(self.announced) > 0
        return statistics_to_upload(outputs, images, projection, self.base, is_announced, self.settings)


def score_noise(state: StateFolder, images: DecodedImages) -> ScoreNoise:
    """Return noise that stays the same for each image, however many others are added.

    Its secret comes from the images of the first evaluation, so with unchanged images it survives a lost state folder.
    """
    digests = [hashlib.sha256(image.data).digest() for image in images.images.contiguous().numpy()]
    identity = Identity.read(state)
    secret = identity.noise_secret or hashlib.sha256(b"".join(sorted(digests))).hexdigest()
    if not identity.noise_secret:
        identity.write(state, noise_secret=secret)
    sizes = images.case_sizes if len(digests) > len(images) else [1] * len(images)
    first_images = np.cumsum([0, *sizes])[:-1]
    return ScoreNoise(int(secret, 16), keys=[int.from_bytes(digests[index][:7]) for index in first_images])


def _round_up(number: int, step: int) -> int:
    return (number + step - 1) // step * step


def send_report(client: Client, report: EvaluationReport, base: BaseModelFolder) -> str:
    """Upload a report, and return the text of the aggregator's reply."""
    return client.submit_evaluation(report, base).said  # a released name


def read_projection(poll: PollReply, base: BaseModelFolder) -> FloatArray:
    """Decode the feature projection that the aggregator requests, shape (dimensions, features).

    Raises:
        EvaluationDeclined: the release or the projection does not match the base model.
    """
    if poll.base_digest != base.digest:
        raise EvaluationDeclined("it is of another base model", remedy="start the agent again", cause=Cause.OTHER_BASE)
    row_bytes = FLOAT.itemsize * base.features
    if poll.projection and (not row_bytes or len(poll.projection) % row_bytes):
        raise EvaluationDeclined(
            "its projection does not match this base model's features", remedy="ask the aggregator's team"
        )
    return np.frombuffer(poll.projection, dtype=FLOAT).reshape(-1, base.features or 1)


def read_ood_detector(poll: PollReply, base: BaseModelFolder) -> OodDetector | None:
    """Decode the release's out-of-distribution detector; None if it has none.

    Raises:
        EvaluationDeclined: the detector does not match the base model's features.
    """
    try:
        return OodDetector.unpack(poll.ood_detector, base, poll.ood_block) if poll.ood_detector else None
    except ReleaseError as error:
        raise EvaluationDeclined(error.message, remedy=error.remedy) from error


def fetch_weights(client: Client, poll: PollReply, target: Path) -> None:
    """Download the release's weights, after deleting partial downloads of other releases."""
    for partial_file in target.parent.glob(".*.part"):
        if poll.weights.sha256[:16] not in partial_file.name:
            partial_file.unlink()
    client.fetch(poll.weights, target, weights_of=poll.version)


def statistics_to_upload(
    outputs: ModelOutputs,
    images: DecodedImages,
    projection: FloatArray,
    base: BaseModelFolder,
    is_announced: NDArray[np.bool_],
    limits: PrivacySettings,
) -> FeatureStatistics | None:
    """Compute the disclosable statistics in as many leading dimensions as the hospital's size allows, and pad the rest.

    The size is counted in patients, because an attacker can link a patient's images. Without a reference set it is
    counted in images, since only the hospitals can then supply the dimensions that the head needs.

    Returns:
        None if the hospital is too small for a single dimension.
    """
    included, statistics = compute_disclosable_statistics(
        outputs, images, projection, base.classes, is_announced, limits.min_class_size
    )
    patients = len(set(patient_keys(included))) if base.reference_summary else None
    allowed = allowed_dimensions(len(included), limits.min_images_per_dimension, patients=patients)
    dimensions = min(allowed, len(projection))
    logger.debug("the hospital's size allows %d of %d projection dimensions", dimensions, len(projection))
    return pad(leading_dimensions(statistics, dimensions), len(projection)) if dimensions else None


def compute_disclosable_statistics(
    outputs: ModelOutputs,
    images: DecodedImages,
    projection: FloatArray,
    classes: Classes,
    is_announced: NDArray[np.bool_],
    min_patients: int,
) -> tuple[list[ImageRecord], FeatureStatistics]:
    """Compute the feature statistics that a hospital may disclose.

    Args:
        projection: orthonormal rows, shape (dimensions, features).
        is_announced: per class, whether the aggregator already knows that the hospital has it.
        min_patients: classes with fewer patients are left out.
    Returns:
        The images, or cases, that are included, and their statistics.
    """
    labels = images.labels.numpy()
    patients = [record.group for record in images.records]
    # For single-label models of cases, the head is fitted as one binary problem per class.
    if is_one_vs_rest(classes):
        labels = one_vs_rest_labels(keep_classes(labels, is_announced), classes)
        is_announced = np.repeat(is_announced, 2)  # a negative and a positive class for each
    # Drop the labels of classes that were not announced or have too few patients, and those that would let a patient's
    # features be recovered from the sums.
    sample_mask, labels = drop_revealing_labels(labels, patients, is_announced, min_patients)
    image_mask = sample_mask
    case_sizes = images.case_sizes
    if classes.is_case_level:
        image_mask = np.repeat(sample_mask, case_sizes)
        case_sizes = np.array(case_sizes)[sample_mask].tolist()
    features = outputs.features.numpy()[image_mask] @ projection.T
    logits = outputs.image_logits.numpy()[image_mask]
    # One row of features for each known label: the inputs of the regression that fits the head.
    design_matrix, row_labels = features_by_label(features, labels, case_sizes, logits, classes)
    statistics = compute_row_statistics(design_matrix, row_labels, len(is_announced))
    return [*compress(images.records, sample_mask)], statistics


def require_near_base(base: BaseModelFolder, vector: Path, weights: Path, max_ratio: float) -> None:
    """Check that `weights` are not much farther (L2) from the base model than the hospital's own fine-tuned weights.

    This is a heuristic: known attacks that leak images need weights far from those that training produces. BatchNorm
    statistics and other weights are compared separately. The head is ignored.

    Args:
        vector: file of the hospital's data vector.
        weights: file to check.
        max_ratio: the highest allowed ratio of the two distances.
    Raises:
        EvaluationDeclined: the weights are too far away.
    """
    local_squared_norms = dict.fromkeys(("weights", "BatchNorm statistics"), 0.0)
    release_squared_norms = dict(local_squared_norms)
    with base.open() as pretrained, open_vector(vector, base) as local_delta, base.open_weights(weights) as release:
        for spec in release.layout.tensors:
            if spec.name.startswith(f"{base.head}."):  # refitted by the aggregator, and does not affect the features
                continue
            group = "BatchNorm statistics" if is_batchnorm_statistic(spec.name) else "weights"
            release_delta = release.read(spec.name) - pretrained.read(spec.name)
            local_squared_norms[group] += float(np.square(local_delta.read(spec.name), dtype=np.float64).sum())
            release_squared_norms[group] += float(np.square(release_delta, dtype=np.float64).sum())
    for group, local_squared_norm in local_squared_norms.items():
        if not release_squared_norms[group] <= max_ratio**2 * local_squared_norm:  # `not <=` is also true for NaN
            ratio = np.sqrt(release_squared_norms[group] / local_squared_norm) if local_squared_norm else np.inf
            raise EvaluationDeclined(
                f"its {group} are {ratio:.3g} times as far from the base model as this hospital's own, and "
                f"privacy.max_update_norm_ratio allows {max_ratio:g}",
                remedy="ask the aggregator's team what it released",
                cause=Cause.TOO_FAR,
            )
