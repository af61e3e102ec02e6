"""Evaluations: a hospital runs a release on its held-out patients, and submits the results."""

from collections.abc import Callable, Collection

from aggregator.receiver.metrics import Metrics
from aggregator.receiver.resource_view import ResourceView
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from aggregator.store.fixed_thresholds import read_fixed_thresholds
from aggregator.store.hospital_withdrawals import require_taking_part
from aggregator.store.result_withdrawals import ALL_VERSIONS, ResultWithdrawals
from datavector.artifacts.base_model import BaseModelFolder
from datavector.evaluation.contradictions import find_contradicted_classes
from datavector.evaluation.patient_counts import PatientEvaluation
from datavector.release.ood_threshold import PROVISIONAL
from datavector.utils.console import format_count
from datavector.wire.evaluation_reports import parse_evaluation
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import WithdrawRequest


class Evaluations:
    """Accepts hospitals' evaluations. They are asynchronous, and may arrive in any order.

    Args:
        wake: Wakes the reconciler. Called whenever results are stored.
    """

    def __init__(self, store: Store, resources: ResourceView, metrics: Metrics, wake: Callable[[], None]) -> None:
        self._store = store
        self._resources = resources
        self._metrics = metrics
        self._wake = wake
        self._without_results: set[tuple[str, str]] = set()  # (version, hospital)
        self._settings_digests: dict[str, str] = {}  # by hospital

    def note_settings(self, hospital: str, digest: str) -> None:
        """Offer declined versions again if the agent's settings, base model or vector have changed."""
        if self._settings_digests.get(hospital) != digest:
            self._settings_digests[hospital] = digest
            self._without_results = {key for key in self._without_results if key[1] != hospital}

    def is_due(self, hospital: str, version: ModelVersion, corrected: Collection[str] = ()) -> bool:
        """Whether the hospital has not evaluated the version yet, or has `corrected` results that are left out."""
        if (version.name, hospital) in self._without_results:
            return False
        if version.name in corrected and hospital in self._store.contradictions(version.name):
            return True
        return hospital not in self._store.evaluators(version.name)

    def ood_threshold(self, hospital: str, version: ModelVersion) -> float | None:
        """Return the detector's threshold for a hospital's evaluation; None if the hospital may still set it."""
        if fixed := read_fixed_thresholds(self._store.root, version.name):
            return fixed.get("oodThreshold", PROVISIONAL)
        return None if version.status.is_interim and hospital in version.hospitals else PROVISIONAL

    def withdraw(self, hospital: str, request: WithdrawRequest) -> list[str]:
        """Record the withdrawal of a hospital's results, which the reconciler deletes, and return their versions."""
        withdrawals = ResultWithdrawals(self._store.root)
        stored = withdrawals.versions_with_results(hospital).keys()
        versions = self._resources.versions()
        scopes = {ALL_VERSIONS}
        if request.only_sent:  # a repetition, which must spare what was sent after a rejoin
            scores = {version.name: version.status.evaluation for version in versions}  # these outlast the files
            scored = {name for name, evaluation in scores.items() if evaluation and hospital in evaluation.hospitals}
            scopes = (stored | scored) & set(request.results)
        elif request.base_digest:
            scopes = {version.name for version in versions if version.spec.base_model_ref == request.base_digest}
        if not request.preview:
            for scope in scopes:
                withdrawals.record(hospital, scope)
        return sorted(stored if ALL_VERSIONS in scopes else stored & scopes)

    def complete(self, hospital: str, version: ModelVersion, base: BaseModelFolder, report: EvaluationReport) -> str:
        """Store a hospital's evaluation results.

        An agent can safely retry after a lost reply: only results that are left out are replaced, by ones that are not.

        Args:
            base: The version's base model.

        Returns:
            A receipt for the agent's log, which says how the data is used.
        """
        require_taking_part(self._store.root, hospital, version.spec.base_model_ref)
        if report.refusal:  # the hospital declined to evaluate
            self._metrics.evaluations.labels("refusal").inc()
            self._without_results.add((version.name, hospital))
            return "noted"
        if not report.HasField("validation"):  # it has no held-out patients
            self._without_results.add((version.name, hospital))
            return "nothing new"
        evaluation = parse_evaluation(report, base.classes)
        if not self._accepts(hospital, version, evaluation):
            return "nothing new"
        self._store.save_evaluation(version.name, hospital, evaluation)
        self._metrics.evaluations.labels("counts").inc()
        self._wake()
        noun = evaluation.patient_ids.noun(base.classes.unit)
        return f"results for {format_count(evaluation.counts.patients, noun)} accepted"

    def _accepts(self, hospital: str, version: ModelVersion, evaluation: PatientEvaluation) -> bool:
        if contradicted := self._store.contradictions(version.name).get(hospital):
            remaining = set(find_contradicted_classes(evaluation.counts))
            # A finding on which the model really fails must not block the correction of another.
            return remaining < set(contradicted) if evaluation.counts.is_multilabel else not remaining
        return hospital not in self._store.evaluators(version.name)
