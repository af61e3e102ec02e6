"""A hospital that uploads and evaluates through a real receiver, without torch."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np

from agent.transport.client import Client
from agent.transport.upload import upload
from datavector.artifacts.base_model import BaseModelFolder
from datavector.evaluation.patient_counts import PatientEvaluation, evaluate_logits
from datavector.wire.evaluation_reports import write_evaluation
from datavector.wire.names import EvaluationReport, PollResponse
from tests.aggregator.images import evaluate_locally, synthetic_images
from tests.peers.serving import announce, write_random_vector

IMAGES = 50  # per class and hospital


@dataclass
class Hospital:
    client: Client
    base: BaseModelFolder
    folder: Path
    seed: int
    ood_need: float | None = None

    def send(self, *, sequence: int = 1, images: int = IMAGES) -> None:
        path = write_random_vector(self.folder / f"tau-{self.seed}", self.base, seed=self.seed + 10 * sequence)
        upload(self.client, path, announce(path, self.base, sequence=sequence, class_counts=(images, images)))

    def report(self, offer: PollResponse, *, images: int = IMAGES) -> EvaluationReport:
        """Download and evaluate the offered weights, and return the report."""
        weights = self.client.fetch(offer.weights, self.folder / f"weights-{self.seed}", weights_of=offer.version)
        results = evaluate_locally(self.base, weights, *synthetic_images(images, self.seed))
        report = EvaluationReport(version=offer.version)
        write_evaluation(report, PatientEvaluation(results, ood_need=self.ood_need))
        return report

    def plausible_report(self, offer: PollResponse, *, images: int = IMAGES) -> EvaluationReport:
        """The same with correct predictions. A random model can be worse than chance, and its results left out."""
        labels = np.arange(2 * images) % 2
        report = EvaluationReport(version=offer.version)
        write_evaluation(report, PatientEvaluation(evaluate_logits(labels, np.eye(2)[labels])))
        return report

    def evaluate_release(self) -> str:
        """Evaluate the offered version, submit the report, and return the aggregator's message."""
        return self.tell(self.report(self.client.poll()))

    def tell(self, report: EvaluationReport) -> str:
        return self.client.submit_evaluation(report, self.base).said  # a released name
