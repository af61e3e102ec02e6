"""Federated evaluation: the agent downloads the newest release and runs it on the hospital's images.

Only the results on held-out patients are uploaded, which are a few kilobytes. The aggregator could craft weights that
make them reveal images, so `distance` limits the weights.
"""

import hashlib
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from agent.consent.answers import Answers
from agent.data.splits import is_test_split_independent
from agent.evaluation.baselines import run_baselines
from agent.evaluation.comparison_tables import write_tables
from agent.evaluation.distance import EvaluationDeclined, require_near_base
from agent.evaluation.model_comparison import Comparison
from agent.evaluation.ood_need import CountingThreshold, describe_misfit, hospital_need, score_images
from agent.evaluation.own_baseline import ReportedSamples, compare_with_own_model
from agent.identity import Identity
from agent.releases.judgements import judge
from agent.settings import PrivacySettings
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.disclosure_ledger import EntryKind
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import load_weights
from datavector.data import DecodedImages, ImageRecord
from datavector.errors import MessageTooLarge, ReleaseError
from datavector.evaluation.gain import Outcome
from datavector.evaluation.patient_counts import (
    MAX_SUBGROUPS,
    PatientEvaluation,
    PatientFlow,
    PatientIndex,
    count_patients,
    evaluate_logits,
    evaluate_subgroups,
    mask_ood_labels,
    softmax,
)
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.score_noise import ScoreNoise
from datavector.head.case_pooling import find_decisive_images, flag_ood_cases
from datavector.inference.heatmap import Heatmap, occlude
from datavector.inference.prevalence import Prevalence
from datavector.labels import UNKNOWN, encode_labels, keep_classes
from datavector.personalisation.overview import OWN_MODEL, RELEASE
from datavector.release.graph.ood import OodDetector
from datavector.release.ood_threshold import PROVISIONAL
from datavector.training.inference import ModelOutputs, build_on_device, run_inference
from datavector.utils.names import spell_as
from datavector.utils.paths import glob
from datavector.wire.causes import Cause
from datavector.wire.evaluation_reports import write_evaluation
from datavector.wire.names import EvaluationReport
from datavector.wire.poll_reply import PollReply
from datavector.wire.upload_chunks import require_fits

logger = logging.getLogger(__name__)

ANSWERED_BEFORE = "this was answered before images were excluded or replaced, and a second answer could reveal them"


@dataclass(frozen=True)
class ReleaseEvaluator:
    """Evaluates releases and uploads the results.

    Attributes:
        max_per_day: the maximum number of evaluations in 24 hours.
        state: the agent's state folder, which holds the ledger, and gets the local HTML report.
        own_model: the file of its weights; None if the hospital has not trained this base model.
        own_vector: the SHA-256 of the vector from the same training.
        max_merges: the most merges whose noise the limit on the distance allows for, whatever the aggregator says.
        announced: the number of training images per class, as uploaded with the vector; 0 for a suppressed class.
        load_images: returns the decoded images of a split.
        held_out: name of the split to evaluate on: "test", or "val" if there is no test split.
        records: all images of the hospital, with their splits.
        has_complete_history: False if held-out patients may have been trained on before the agent began to record its
            training patients.
        about: the hospital's description of its dataset, by model card field.
    """

    settings: PrivacySettings
    max_per_day: int
    client: Client
    state: StateFolder
    base: BaseModelFolder
    own_model: Path | None
    own_vector: str
    max_merges: int
    announced: Sequence[int]
    load_images: Callable[[str], DecodedImages]
    held_out: str
    device: torch.device
    records: Sequence[ImageRecord]
    has_complete_history: bool = True
    about: Mapping[str, str] = field(default_factory=dict)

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

    def evaluate(self, poll: PollReply) -> str:
        """Evaluate a release and upload the report, or the reason for declining.

        Args:
            poll: the aggregator's description of the release; its version must be set.
        Returns:
            A summary for the log, with the aggregator's reply.
        """
        try:
            report = self._build_report(poll)
            _require_sendable(report)
        except EvaluationDeclined as declined:
            logger.warning("declined to evaluate %s: %s", poll.version, declined)
            reply = self._send(EvaluationReport(version=poll.version, refusal=declined.cause))
            return f"not evaluated: {declined}; told the aggregator so ({reply})"
        reply = self._send(report)
        if report.HasField("validation"):  # the held-out results, whether from the test or the validation split
            return reply
        minimum = self.settings.min_class_size
        if self.base.classes.is_multilabel:
            shortage = f"no finding has {minimum} positive and {minimum} negative held-out patients"
        else:
            shortage = f"no class has {minimum} held-out patients"
        return f"{reply}; no evaluation results are sent, as {shortage}"

    def _send(self, report: EvaluationReport) -> str:
        """Upload a report, and return the text of the aggregator's reply."""
        return self.client.submit_evaluation(report, self.base).said  # a released name

    def _build_report(self, poll: PollReply) -> EvaluationReport:
        """Download the release, run it, write the local HTML page, and build the report."""
        if Answers(self.state).is_version_closed(poll.version):
            raise EvaluationDeclined(
                ANSWERED_BEFORE, remedy="the next release is evaluated as usual", cause=Cause.IMAGES
            )
        if poll.base_digest != self.base.digest:
            raise EvaluationDeclined(
                "it is of another base model", remedy="start the agent again", cause=Cause.OTHER_BASE
            )
        ood_detector = fetch_ood_detector(self.client, poll, self.base, self.state.evaluation_folder)
        network = self._load_release(poll)
        report = EvaluationReport(version=poll.version)
        images = self.load_images(self.held_out)
        if not len(images):
            return report
        outputs = run_inference(
            network,
            self.base,
            images.images,
            case_sizes=images.case_sizes,
            device=self.device,
            block=ood_detector.block if ood_detector else 0,
        )
        is_ood, counting = None, CountingThreshold(PROVISIONAL)
        if ood_detector:
            is_ood, counting = self._detect_ood(poll, outputs, images, ood_detector)
        baselines = run_baselines(
            self.base, self.own_model, images.images, images.case_sizes, self.state.baselines, self.device
        )
        may_compare = self.settings.send_baseline and not Answers(self.state).is_own_model_closed(self.own_vector)
        own_logits = baselines.get(OWN_MODEL) if may_compare else None
        if evaluation := self._evaluate(images, outputs.logits.numpy(), own_logits, is_ood):
            write_evaluation(report, replace(evaluation, ood_need=counting.need))
        explain = partial(self._compute_heatmap, network)
        self._write_local_report(poll, images, outputs, baselines, is_ood, counting.remark, explain)
        return report

    def _load_release(self, poll: PollReply) -> torch.nn.Module:
        network = build_on_device(self.base, self.device)
        weights = self.state.evaluation_weights
        fetch_weights(self.client, poll, weights)
        try:
            if self.own_model:  # otherwise there is nothing to compare with
                require_near_base(
                    self.base,
                    self.state.tuned_weights,
                    weights,
                    self.settings.max_update_norm_ratio,
                    merges=min(poll.generation + 1, self.max_merges),
                    ignored=self.base.head_tensors,  # the aggregator has adapted the head
                )
            load_weights(network, self.base, weights)
        finally:
            weights.unlink()
        return network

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
        ood_remark: str,
        explain: Callable[[NDArray[np.uint8], int], Heatmap],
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
            ood_remark=ood_remark,
            key_images=key_images,
            explain=explain,
            critical=spell_as(poll.critical, classes.output_names),
            suppressed=untrained,
            is_independent=self._is_test_set_independent,
        )
        judge(self.state, poll.version, comparison.overview.held_out.contradiction, self.records)
        comparison.write(self.state.page)
        write_tables(comparison, self.state.page)
        if comparison.overview.gain(RELEASE, OWN_MODEL).outcome is Outcome.WORSE:
            logger.warning("%s is worse than this hospital's own model: see %s", poll.version, self.state.page)

    def _detect_ood(
        self, poll: PollReply, outputs: ModelOutputs, images: DecodedImages, detector: OodDetector
    ) -> tuple[NDArray[np.bool_], CountingThreshold]:
        """Flag each image, or case, that is out of distribution, so that the release abstains."""
        scores = score_images(detector, outputs)
        counting = CountingThreshold(poll.ood_threshold or PROVISIONAL)
        if detector.limits and poll.ood_threshold is None:
            need = hospital_need(scores, images, detector.limits, score_noise(self.state, images), self.settings)
            counting = CountingThreshold.before_fixing(need, detector.limits)
        is_far = scores >= counting.threshold
        if misfit := describe_misfit(is_far, counting.need, detector.limits):
            logger.warning("for %s, this hospital %s; see %s", poll.version, misfit, self.state.page)
            counting = counting._replace(remark=f"{counting.remark} This hospital {misfit}.".lstrip())
        image_logits = outputs.image_logits.numpy()
        is_multilabel = self.base.classes.is_multilabel
        return flag_ood_cases(is_far, image_logits, images.case_sizes, is_multilabel=is_multilabel), counting

    def _evaluate(
        self, images: DecodedImages, logits: FloatArray, own_logits: FloatArray | None, is_ood: NDArray[np.bool_] | None
    ) -> PatientEvaluation | None:
        """Compute the patient-level evaluation results; None if every class is too small to report.

        Args:
            own_logits: the own model's, if it may be reported.
            is_ood: per image or case, whether the release abstains; None if it has no OOD detector.
        """
        labels = images.labels.numpy()
        patients = [record.patient_id for record in images.records]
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
        evaluation = PatientEvaluation(
            results,
            reported,
            self.about,
            untouched=self._is_test_set_independent,
            flow=self._patient_flow(count_patients(reported_labels, patients)),
            people=count_patients(evaluated_labels, patients),
            patient_ids=PatientIds.from_ids(record.patient_id for record in self.records),
        )
        if own_logits is None:
            return evaluation
        samples = ReportedSamples(self.base.classes, evaluated_labels, patients, shared=is_reportable, noise=noise)
        return replace(evaluation, baseline=compare_with_own_model(evaluation, samples, logits, own_logits))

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
            return count_patients(encoded, [record.patient_id for record in records])

        min_patients = self.settings.min_class_size
        training_count = count([record for record in self.records if record.split != self.held_out])
        held_out_count = count([record for record in self.records if record.split == self.held_out])
        unreported = _round_up(held_out_count - reported, min_patients)
        return PatientFlow(_round_up(training_count, min_patients), reported + unreported, unreported)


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


def _require_sendable(report: EvaluationReport) -> None:
    try:
        require_fits(report, "the report")
    except MessageTooLarge as error:
        raise EvaluationDeclined(error.message, remedy=error.remedy, cause=Cause.TOO_LARGE) from error


def fetch_ood_detector(client: Client, poll: PollReply, base: BaseModelFolder, folder: Path) -> OodDetector | None:
    """Download and decode the release's out-of-distribution detector; None if it has none.

    Raises:
        EvaluationDeclined: the detector does not match the base model's features.
    """
    if poll.ood_detector is None:
        return None
    path = client.fetch(poll.ood_detector.file, folder / "detector", weights_of=poll.version)
    packed = path.read_bytes()
    path.unlink()
    try:
        return OodDetector.unpack(packed, base, poll.ood_detector.block)
    except ReleaseError as error:
        raise EvaluationDeclined(error.message, remedy=error.remedy) from error


def fetch_weights(client: Client, poll: PollReply, target: Path) -> None:
    """Download the release's weights, after deleting partial downloads of other releases."""
    for partial_file in glob(target.parent, ".*.part"):
        if poll.weights.sha256[:16] not in partial_file.name:
            partial_file.unlink()
    client.fetch(poll.weights, target, weights_of=poll.version)
