"""A guest's visit: one look at the newest release, of which nothing leaves but sums with a guarantee.

Whatever the site shows, the sums tell no more than this hospital's budget allows. So its weights need no check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import numpy as np
import torch
from google.protobuf.json_format import ParseDict

from agent.training.evaluation_visit import NotLookedAt, fetch_weights, shown_directions
from agent.transport.client import Client
from agent.transport.disclosure_ledger import Ledger, What, noise_of
from agent.transport.privacy_budget import Budget
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build, load_file
from datavector.data import Decoded
from datavector.errors import ProtocolError
from datavector.head.linear import apart, features_by_label, labels_apart
from datavector.head.private_statistics import Frame, GuestSums, sum_as_guest
from datavector.labels import known_labels
from datavector.training.inference import run_inference
from datavector.utils.console import format_count, progress
from datavector.wire.private_visits import from_frame_message, to_guest_message
from datavector.wire.v1.exchange_pb2 import BeginVisitReply, VisitReport

AT_ONCE = 32  # images or cases between two looks at whether the agent shall stop


@dataclass(frozen=True)
class Guest:
    """A hospital that comes by as a guest.

    Attributes:
        load_images: returns all of the hospital's images.
        advance: shows the progress, or raises Interrupted.
    """

    NOTHING: ClassVar = (
        "the aggregation site asks this guest for nothing now: it has all that it wants, or waits until hospitals have "
        "trained on from its newest model"
    )

    budget: Budget
    client: Client
    ledger: Ledger
    base: BaseModel
    load_images: Callable[[], Decoded]
    advance: Callable[[Callable[[int, int], None], int, int], None]
    device: torch.device

    def waits(self, begun: BeginVisitReply) -> str:
        """The reason for not looking at a release, or not yet; "" if there is none."""
        if not begun.HasField("frame"):
            return "the aggregation site is older than guests are, and nothing leaves: ask it to upgrade"
        try:
            self._shown(begun)
        except (NotLookedAt, ProtocolError) as error:
            return f"{begun.version} is not looked at, and nothing leaves: {error}"
        if self._sent(begun) is not None:
            return ""
        entries = self.ledger.entries()
        if not self.budget.left(entries):
            return (
                f"{begun.version} is not looked at, and nothing leaves: too little is left of the guarantee "
                f"(visits.guarantee = {self.budget.auroc:g}, for {format_count(self.budget.most_looks, 'look')})"
            )
        if noise_of([*self.ledger.of_late(What.VISIT), *self.ledger.of_late(What.LOOK)]):
            return f"{begun.version} is looked at later: a guest looks once a day"
        return ""

    def look(self, begun: BeginVisitReply, folder: Path) -> str:
        """Looks at a release, and sends the sums.

        A report that may have got lost is sent again as it was. Another one would cost another part of the guarantee.

        Returns:
            A sentence: the site's answer, and what is left.
        """
        report = self._sent(begun)
        if report is None:
            report = VisitReport(version=begun.version)
            report.guest.CopyFrom(to_guest_message(self._sum(begun, folder / "weights.safetensors")))
        said = self.client.complete_visit(report, self.base).said
        left = self.budget.left(self.ledger.entries())
        return f"{said}; the guarantee suffices for {left} of {format_count(self.budget.most_looks, 'look')} more"

    def _sent(self, begun: BeginVisitReply) -> VisitReport | None:
        """The report on a release that the ledger has already, unless it was withdrawn."""
        withdrawn = self.ledger.vectors(withdrawn=True)
        for entry in self.ledger.entries():
            is_sent = entry.what == What.VISIT and entry.version == begun.version and noise_of([entry])
            if is_sent and (entry.base, entry.sha256) not in withdrawn:
                return ParseDict(dict(entry.said or {}), VisitReport())
        return None

    def _shown(self, begun: BeginVisitReply) -> tuple[FloatArray, Frame]:
        directions = shown_directions(begun, self.base)
        return directions, from_frame_message(begun.frame, len(directions))

    def _sum(self, begun: BeginVisitReply, weights: Path) -> GuestSums:
        directions, frame = self._shown(begun)
        fetch_weights(self.client, begun, weights)
        network = build(self.base)
        try:
            load_file(network, self.base, weights)
        finally:
            weights.unlink()
        images = self.load_images()
        with progress("looking at images") as show:
            answers = [*self._ask(network, images, directions, show)]
        features, logits = (np.concatenate(each) for each in zip(*answers, strict=True))
        return sum_images(features, logits, images, frame, self.base, self.budget.look)

    def _ask(
        self, network: torch.nn.Module, images: Decoded, directions: FloatArray, show: Callable[[int, int], None]
    ) -> Iterator[tuple[FloatArray, FloatArray]]:
        """Features in the directions, and logits.

        Each image, or case, is computed by itself: no other patient changes even a rounding.
        """
        sizes = images.sizes or [1] * len(images)
        parts = torch.split(images.images, list(sizes))
        for first in range(0, len(parts), AT_ONCE):
            self.advance(show, first, len(parts))
            for part in parts[first : first + AT_ONCE]:
                answers = run_inference(network, self.base, part, device=self.device, batch=len(part))
                yield answers.features.numpy() @ directions.T, answers.of_pictures.numpy()


def sum_images(
    features: FloatArray, logits: FloatArray, images: Decoded, frame: Frame, base: BaseModel, distance: float
) -> GuestSums:
    """The sums that a guest tells.

    Args:
        features: of all images, in the directions of the visit.
        logits: of all images. They only count where labels are of cases.
        distance: what the sums may tell, as `datavector.differential_privacy` has it.
    """
    classes, labels = apart(base.classes), labels_apart(images.labels.numpy(), base.classes)
    rows, truth = features_by_label(features, labels, images.sizes, logits, base.classes)
    patients = [images.records[record].group for record in known_labels(labels)[0]]
    return sum_as_guest(rows, truth, patients, frame, len(classes), classes.softmax_size, distance)
