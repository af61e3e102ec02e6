"""Evaluations: a hospital runs a release on its data, and submits evaluation results and feature statistics.

The aggregator refits the head from the feature statistics: per-class counts and sums, and a second moment, of features
that are reduced by a *projection* matrix.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from aggregator.receiver.metrics import Metrics
from aggregator.receiver.resource_view import ResourceView
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from aggregator.store.result_withdrawals import ALL_VERSIONS, ResultWithdrawals
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.contradictions import find_contradicted_classes
from datavector.evaluation.patient_counts import PatientEvaluation
from datavector.head.linear import one_vs_rest_counts
from datavector.head.nested_statistics import allowed_dimensions, pad
from datavector.utils.console import format_count
from datavector.wire.evaluation_reports import from_statistics_message, parse_evaluation
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import WithdrawRequest


class Evaluations:
    """Accepts hospitals' evaluations. They are asynchronous, and may arrive in any order.

    Args:
        wake: Wakes the reconciler. Called after each evaluation, unless the hospital declined to evaluate.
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

    def withdraw(self, hospital: str, request: WithdrawRequest) -> list[str]:
        """Record the withdrawal of a hospital's results, which the reconciler erases, and return their versions."""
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

    def requested_projection(self, hospital: str, version: ModelVersion) -> FloatArray | None:
        """Return the projection in which a hospital should compute feature statistics, or None if none are needed.

        It has only as many rows as the hospital's size allows.
        """
        projection = self._awaited_projection(hospital, version)
        if projection is None:
            return None
        dimensions = allowed_dimensions(version.disclosed_sizes[hospital])
        return projection[:dimensions] if dimensions else None

    def _awaited_projection(self, hospital: str, version: ModelVersion) -> FloatArray | None:
        """Return the whole projection of a version, or None if the hospital's feature statistics are not needed.

        They are needed only from hospitals with a vector in the version, and once per merged backbone.
        """
        if hospital not in version.hospitals or hospital in self._store.feature_statistics(version.spec.backbone_id):
            return None
        projection = self._store.load_projection(version.spec.backbone_id)
        return projection if projection is not None and len(projection) else None

    def complete(self, hospital: str, version: ModelVersion, base: BaseModelFolder, report: EvaluationReport) -> str:
        """Store a hospital's evaluation results and feature statistics.

        An agent can safely retry after a lost reply: only results that are left out are replaced, by ones that are not.

        Args:
            base: The version's base model.

        Returns:
            A receipt for the agent's log, which says how the data is used.
        """
        if report.refusal:  # the hospital declined to evaluate
            self._metrics.evaluations.labels("refusal").inc()
            self._without_results.add((version.name, hospital))
            return "noted"
        uses: list[str] = []
        # In the protocol, `validation` holds the evaluation results and `sums` the feature statistics.
        evaluation = parse_evaluation(report, base.classes) if report.HasField("validation") else None
        projection = self._awaited_projection(hospital, version) if report.HasField("sums") else None
        if projection is not None:
            max_counts = one_vs_rest_counts(self._max_announced_counts(hospital, base), base.classes)
            statistics = from_statistics_message(report.sums, len(projection), max_counts)
            self._store.save_feature_statistics(version.spec.backbone_id, hospital, pad(statistics, len(projection)))
            self._metrics.evaluations.labels("sums").inc()
            # Do not reword "its sums make the next version's": the released versions' quickstart tests match it.
            uses.append("feature statistics accepted: its sums make the next version's head, with another hospital's")
        if evaluation is None:
            self._without_results.add((version.name, hospital))
        elif self._accepts(hospital, version, evaluation):
            self._store.save_evaluation(version.name, hospital, evaluation)
            self._metrics.evaluations.labels("counts").inc()
            noun = evaluation.patient_ids.noun(base.classes.unit)
            uses.append(f"results for {format_count(evaluation.counts.patients, noun)} accepted")
        self._wake()
        return "; ".join(uses) or "nothing new"

    def _accepts(self, hospital: str, version: ModelVersion, evaluation: PatientEvaluation) -> bool:
        if contradicted := self._store.contradictions(version.name).get(hospital):
            remaining = set(find_contradicted_classes(evaluation.counts))
            # A finding on which the model really fails must not block the correction of another.
            return remaining < set(contradicted) if evaluation.counts.is_multilabel else not remaining
        return hospital not in self._store.evaluators(version.name)

    def _max_announced_counts(self, hospital: str, base: BaseModelFolder) -> list[int]:
        """Return, per class, the largest training image count among the hospital's vectors of this base model."""
        counts_per_vector = [
            vector.spec.class_counts
            for vector in self._resources.vectors()
            if vector.spec.hospital == hospital
            and vector.spec.base_model_ref == base.digest
            and vector.spec.class_counts
        ]
        if not counts_per_vector:
            return [0] * len(base.classes)
        return [max(counts) for counts in zip(*counts_per_vector, strict=True)]
