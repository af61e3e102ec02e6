"""Differentially private (DP) feature statistics: all that a guest ever uploads.

In a DP query, the aggregator sends the newest release, a projection matrix that reduces its features, and the centre
and L2 radius for clipping them. The guest replies with noisy per-class patient counts and feature sums, which help to
refit the head.

The privacy guarantee holds for any weights and projection, so unlike in `evaluator` the weights may be at any
distance from the base model.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import numpy as np
import torch
from google.protobuf.json_format import ParseDict

from agent.consent.answers import Answers
from agent.evaluation.evaluator import (
    ANSWERED_BEFORE,
    EvaluationDeclined,
    fetch_weights,
    read_projection,
    send_report,
)
from agent.transport.client import Client
from agent.transport.disclosure_ledger import EntryKind, Ledger, noise_scales
from agent.transport.privacy_budget import PrivacyBudget
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import load_weights
from datavector.data import DecodedImages
from datavector.errors import ProtocolError
from datavector.head.linear import features_by_label, one_vs_rest_classes, one_vs_rest_labels
from datavector.head.private_statistics import ClippingFrame, NoisyStatistics, compute_noisy_statistics
from datavector.labels import known_labels
from datavector.training.inference import build_on_device, run_inference
from datavector.utils.console import format_count, progress
from datavector.wire.guest_statistics import from_frame_message, to_guest_message
from datavector.wire.names import EvaluationReport
from datavector.wire.poll_reply import PollReply

logger = logging.getLogger(__name__)

PROGRESS_INTERVAL = 32  # images or cases between progress reports, which also check for a stop signal


@dataclass(frozen=True)
class GuestEvaluator:
    """Answers DP queries for a guest, a hospital that sends only differentially private statistics.

    Attributes:
        load_images: returns all images of the hospital.
        ledger: the log of everything that the hospital has sent, from which the spent budget is computed.
        report_progress: called with a progress callback, the amount done and the total; raises Interrupted on a stop
            signal.
    """

    IDLE_MESSAGE: ClassVar = (
        "the aggregator has no DP query for this guest now: it has all that it needs, or waits until hospitals have "
        "retrained from its newest model"
    )

    budget: PrivacyBudget
    client: Client
    ledger: Ledger
    answers: Answers
    base: BaseModelFolder
    load_images: Callable[[], DecodedImages]
    report_progress: Callable[[Callable[[int, int], None], int, int], None]
    device: torch.device

    def skip_reason(self, poll: PollReply) -> str:
        """Explain why the query is not answered, or not yet; return "" if it can be answered."""
        if poll.clipping_frame is None:
            return "the aggregator is too old for guests, and nothing leaves: ask it to upgrade"
        try:
            self._read_query(poll)
            self._require_open(poll.version)
        except (EvaluationDeclined, ProtocolError) as error:
            return f"{poll.version} is not evaluated, and nothing leaves: {error}"
        if self._earlier_report(poll) is not None:
            return ""
        if not self.budget.remaining_queries(self.ledger.entries()):
            queries = format_count(self.budget.max_queries, "DP query", "DP queries")
            return (
                f"{poll.version} is not evaluated, and nothing leaves: the privacy budget is spent "
                f"(privacy.dp_max_auroc = {self.budget.auroc:g}, for {queries})"
            )
        # Whether any DP query was answered within the last 24 hours.
        if noise_scales([*self.ledger.recent(EntryKind.EVALUATION), *self.ledger.recent(EntryKind.RECOVERED_QUERY)]):
            return f"{poll.version} is evaluated later: a guest answers one DP query a day"
        return ""

    def evaluate(self, poll: PollReply, folder: Path) -> str:
        """Answer the DP query on a release.

        A report that may have been lost is resent unchanged, since fresh noise would spend more of the budget.

        Args:
            folder: temporary location for the release's weights.
        Returns:
            A summary for the log, with the aggregator's reply and the remaining budget.
        """
        report = self._earlier_report(poll)
        if report is None:
            report = EvaluationReport(version=poll.version)
            try:
                statistics = self._compute_statistics(poll, folder / "weights.safetensors")
            except EvaluationDeclined as declined:
                return f"nothing leaves: {declined}"
            report.guest.CopyFrom(to_guest_message(statistics))
        else:
            logger.debug("resending the earlier report on %s", poll.version)
        reply = send_report(self.client, report, self.base)
        return f"{reply}; privacy budget: {self.budget.format_remaining(self.ledger.entries())}"

    def _require_open(self, version: str) -> None:
        """After an exclusion, the earlier report may not be resent, and a new one would spend a second query."""
        if self.answers.are_statistics_closed(version):
            raise EvaluationDeclined(ANSWERED_BEFORE, remedy="a query on the next backbone is answered as usual")

    def _earlier_report(self, poll: PollReply) -> EvaluationReport | None:
        """Find a report on this release in the ledger, unless it was withdrawn."""
        withdrawn = self.ledger.vectors(withdrawn=True)
        for entry in self.ledger.entries():
            is_match = entry.what == EntryKind.EVALUATION and entry.version == poll.version and noise_scales([entry])
            if is_match and (entry.base, entry.sha256) not in withdrawn:
                return ParseDict(dict(entry.payload or {}), EvaluationReport())
        return None

    def _read_query(self, poll: PollReply) -> tuple[FloatArray, ClippingFrame]:
        """Decode and validate the query's projection, and its normalisation of the projected features."""
        assert poll.clipping_frame is not None  # noqa: S101  `skip_reason` has checked
        projection = read_projection(poll, self.base)
        return projection, from_frame_message(poll.clipping_frame, len(projection))

    def _compute_statistics(self, poll: PollReply, weights: Path) -> NoisyStatistics:
        projection, normalisation = self._read_query(poll)
        network = build_on_device(self.base, self.device)
        fetch_weights(self.client, poll, weights)
        try:
            load_weights(network, self.base, weights)
            self.answers.note_backbone(poll.version, self.base, weights)
        finally:
            weights.unlink()
        self._require_open(poll.version)  # only the weights show that another version has had this backbone
        images = self.load_images()
        with progress("computing features") as on_progress:
            features, logits = self._forward_separately(network, images, projection, on_progress)
        return compute_private_statistics(features, logits, images, normalisation, self.base, self.budget.mu_per_query)

    def _forward_separately(
        self,
        network: torch.nn.Module,
        images: DecodedImages,
        projection: FloatArray,
        on_progress: Callable[[int, int], None],
    ) -> tuple[FloatArray, FloatArray]:
        """Return the projected features and the logits of all images.

        Every image, or case, is a batch of its own, so that other patients cannot affect even its floating-point
        rounding.
        """
        batch_sizes = images.case_sizes or [1] * len(images)
        batches = torch.split(images.images, list(batch_sizes))
        features = []
        logits = []
        for index, batch in enumerate(batches):
            if index % PROGRESS_INTERVAL == 0:
                self.report_progress(on_progress, index, len(batches))
            outputs = run_inference(network, self.base, batch, device=self.device, batch_size=len(batch))
            features.append(outputs.features.numpy() @ projection.T)
            logits.append(outputs.image_logits.numpy())
        return np.concatenate(features), np.concatenate(logits)


def compute_private_statistics(
    features: FloatArray,
    logits: FloatArray,
    images: DecodedImages,
    normalisation: ClippingFrame,
    base: BaseModelFolder,
    mu: float,
) -> NoisyStatistics:
    """Compute a guest's differentially private feature statistics.

    Args:
        features: projected features of all images, shape (images, dimensions).
        logits: of all images; used only to pool the images of a case.
        normalisation: the aggregator's transform of the features before clipping.
        mu: the privacy cost of this query, in Gaussian differential privacy.
    """
    classes = one_vs_rest_classes(base.classes)
    labels = one_vs_rest_labels(images.labels.numpy(), base.classes)
    design_matrix, row_labels = features_by_label(features, labels, images.case_sizes, logits, base.classes)
    record_indices, _ = known_labels(labels)
    patients = [images.records[index].group for index in record_indices]  # `group` is the patient ID
    return compute_noisy_statistics(
        design_matrix, row_labels, patients, normalisation, len(classes), classes.softmax_size, mu
    )
