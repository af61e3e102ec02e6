"""The steps that build a version: compare the vectors, merge them, refit the head, screen, and write the release.

A version *adds* vectors to its *parent model*, which is the base model or an earlier version. It *inherits* the vectors
of the versions that it builds on.

Tests: tests/aggregator/test_job.py, tests/aggregator/pipeline/test_head_refit.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np

from aggregator.pipeline.head_refit import HeadRefit, evaluate_merged, evaluate_start_model, fit_head, hospital_heads
from aggregator.pipeline.screening import StatisticsRule, find_harmful_vectors
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion, VersionInput
from aggregator.store.files import Store
from aggregator.store.private_statistics import GuestStore
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.local_layers import unmerged_layers
from datavector.artifacts.weights_files import replace_tensors
from datavector.errors import ArtifactError
from datavector.evaluation.classification import cap_sample_counts
from datavector.evaluation.patient_counts import EvaluationResults
from datavector.merge import MergeInput, merge_vector_files
from datavector.merge.batchnorm import batchnorm_delta_norms, pool_batchnorm_statistics
from datavector.merge.outliers import find_fully_tuned_outliers, find_outliers
from datavector.merge.short_vectors import find_too_short, find_untrained, measure_vectors
from datavector.merge.vector_set import DoubleArray, cosine_matrix
from datavector.release.graph.ood_check import fit_and_check_detector
from datavector.release.pooled_results import evaluate_reference_set
from datavector.release.schema import Lineage
from datavector.release.write import write_release
from datavector.utils.cpu_memory import thread_map
from datavector.utils.fs import sha256_file, write_json


@dataclass(frozen=True)
class VersionBuilder:
    """Builds one version from the files in the store.

    Attributes:
        base: The base model, set up to start from the weights of `version.spec.start`, if there is one.
        vectors: Vector files by name: the added vectors, and for comparison the inherited vectors of the same
            generations whose files still exist.
    """

    store: Store
    version: ModelVersion
    base: BaseModelFolder
    vectors: Mapping[str, MergeInput]

    @classmethod
    def load(cls, store: Store, name: str) -> VersionBuilder:
        """Read a version from the store and verify the files of its vectors."""
        version = ModelVersion.parse(store.read_version(name))
        spec = version.spec
        base = store.base(spec.base_model_ref)
        if spec.start:
            base = base.starting_from(_require_start_weights(store, spec.start))
        generations = {entry.generation for entry in spec.inputs if not entry.is_inherited}
        entries = [
            entry
            for entry in spec.inputs
            if not entry.is_inherited
            or (entry.generation in generations and store.blob(entry.hospital, entry.digest).is_file())
        ]
        files = thread_map(partial(_verified_input, store, expected_size=base.vector_layout.size), entries)
        vectors = {entry.data_vector: file for entry, file in zip(entries, files, strict=True)}
        return cls(store, version, base, vectors)

    @property
    def weights_path(self) -> Path:
        """The file for the merged weights."""
        return self.store.weights(self.version.name)

    def added_inputs(self, exclude: Set[str] = frozenset()) -> list[VersionInput]:
        """Return the inputs that the version adds to its parent model, without the vectors named in `exclude`."""
        return [entry for entry in self.version.spec.inputs if not (entry.is_inherited or entry.data_vector in exclude)]

    def compare_vectors(self) -> tuple[dict[str, str], dict[str, Any]]:
        """Compare each added vector with the other vectors of its generation.

        Returns:
            The outliers, as {vector name: reason}, and the norms and cosine similarities of the latest generation.
        """
        outliers: dict[str, str] = {}
        similarity: dict[str, Any] = {}
        available = [entry for entry in self.version.spec.inputs if entry.data_vector in self.vectors]
        for generation in sorted({entry.generation for entry in available}):
            entries = [entry for entry in available if entry.generation == generation]
            gram, sizes = measure_vectors(self.base, [self.vectors[entry.data_vector] for entry in entries])
            for entry, reason in zip(entries, self._screen(entries, gram, sizes), strict=True):
                if reason and not entry.is_inherited:
                    outliers[entry.data_vector] = reason
            similarity = _summarise_similarity([entry.hospital for entry in entries], gram)
        has_passed_before = self.version.spec.backbone_id in self.store.released_vectors()  # perhaps by older limits
        return {} if has_passed_before else outliers, similarity

    def _screen(self, entries: Sequence[VersionInput], gram: DoubleArray, sizes: DoubleArray) -> list[str]:
        """Return for each entry why it must not be merged, or an empty string.

        Each check sees only the vectors that passed the earlier ones, so that untrained vectors cannot outvote trained
        ones, and a far too long vector does not make the others seem too short.
        """
        checks: tuple[Callable[[list[int]], list[str]], ...] = (
            lambda passed: find_untrained(sizes[passed]),
            lambda passed: self._find_outliers([entries[index] for index in passed], gram[np.ix_(passed, passed)]),
            lambda passed: find_too_short(sizes[passed]),
        )
        reasons = dict.fromkeys(range(len(entries)), "")
        for check in checks:
            if passed := [index for index, reason in reasons.items() if not reason]:
                reasons.update(zip(passed, check(passed), strict=True))
        return [*reasons.values()]

    def _find_outliers(self, entries: Sequence[VersionInput], gram: DoubleArray) -> list[str]:
        paths = [self.vectors[entry.data_vector].path for entry in entries]
        max_case_images = self.base.classes.max_images
        steps = np.array([self.base.recipe.expected_steps(entry.sample_count, max_case_images) for entry in entries])
        if not self.base.recipe.rules.is_full_fine_tuning:
            return find_outliers(gram, batchnorm_delta_norms(self.base, paths), steps)
        head_norms = np.array([head.norm for head in hospital_heads(self.base, paths)])
        return find_fully_tuned_outliers(gram, head_norms, steps)

    def merge(self, output: Path, exclude: Set[str] = frozenset()) -> None:
        """Merge the added vectors into the parent model, except those named in `exclude`, and write the weights."""
        method = self.version.spec.method
        entries = self.added_inputs(exclude)
        sample_counts = cap_sample_counts([entry.sample_count for entry in entries])
        inputs = [
            replace(self.vectors[entry.data_vector], samples=int(count))
            for entry, count in zip(entries, sample_counts, strict=True)
        ]
        # A hospital with only inherited vectors still counts, and so shortens the merged delta.
        contributors = {entry.hospital for entry in entries}
        inherited = {entry.hospital for entry in self.version.spec.inputs if entry.is_inherited}
        participation = len(contributors) / len(contributors | inherited)
        statistics = pool_batchnorm_statistics(self.base, [vector.path for vector in inputs])
        merge_vector_files(
            self.base,
            inputs,
            method.name,
            method.parameters,
            output,
            participation=participation,
            batchnorm_statistics=statistics,
        )
        replace_tensors(output, self.base, unmerged_layers(self.base, [vector.path for vector in inputs]))

    def refit_head(self) -> HeadRefit:
        """Refit the head, write it into the merged weights, and save the projection of the features.

        Hospitals compute their feature statistics in that projection. Guests' clipping parameters are saved too.
        """
        store = self.store
        spec = self.version.spec
        # Hospitals download the projection, so it must not expose a single hospital's vector. It therefore depends
        # only on the added vectors, which form complete anonymity sets (cohorts).
        vector_paths = [self.vectors[entry.data_vector].path for entry in self.added_inputs()]
        stored_projection = store.load_projection(spec.backbone_id)
        statistics = {
            upload.hospital: store.load_feature_statistics(spec.backbone_id, upload.hospital)
            for upload in spec.feature_statistics
        }
        guest_store = GuestStore(store.root)
        guests = guest_store.read(
            spec.backbone_id, {guest.hospital: guest.digest for guest in spec.guests if not guest.is_inherited}
        )
        sizes = [*self.version.disclosed_sizes.values()]
        refit = fit_head(
            self.base,
            self.weights_path,
            vector_paths,
            sizes,
            statistics,
            stored_projection,
            guests,
            spec.rare_classes or (),
            self._statistics_rule(),
        )
        replace_tensors(self.weights_path, self.base, refit.head)
        store.save_projection(spec.backbone_id, refit.projection)
        if refit.frame:
            guest_store.save_clipping(spec.backbone_id, refit.frame)
        return refit

    def _statistics_rule(self) -> StatisticsRule:
        """Return today's rule, unless an older DataVector has released the backbone."""
        backbone = self.version.spec.backbone_id
        marker = self.store.screening_marker(backbone)
        if backbone not in self.store.released_vectors():
            write_json(marker, StatisticsRule.HARM.name, mode=0o600)
        return StatisticsRule.HARM if marker.exists() else StatisticsRule.SEPARATION

    def screen_new_vectors(self, results: EvaluationResults | None) -> dict[str, str]:
        """Return {vector name: reason} for the never released vectors that make the model much less accurate.

        Args:
            results: The version's `HeadRefit.screening_results`.
        """
        released = {name for added in self.store.released_vectors().values() for name in added}
        new_vectors = self.version.added_vectors.keys() - released
        scratch_weights = self.weights_path.with_name("trial.safetensors")

        def evaluate_without(names: frozenset[str]) -> EvaluationResults:
            if not self.added_inputs(names):
                return evaluate_start_model(self.base)
            self.merge(scratch_weights, names)
            return evaluate_merged(self.base, scratch_weights)

        try:
            return find_harmful_vectors(results, new_vectors, evaluate_without, self.base.classes)
        finally:
            scratch_weights.unlink(missing_ok=True)

    def release(self, refit: HeadRefit, similarity: Mapping[str, Any]) -> dict[str, Any]:
        """Write the release, and return its entries for the job's report.

        Args:
            similarity: Norms and cosine similarities of the vectors, for the release's record of its origin (lineage).
        """
        store = self.store
        name = self.version.name
        spec = self.version.spec
        contributions = self.version.contributions
        lineage = {
            "version": name,
            "created": utc_now().isoformat(timespec="seconds"),
            "inputs": [_lineage_entry(entry) for entry in contributions],
            "inputsHash": spec.inputs_hash,
            "method": {"name": spec.method.name, "parameters": spec.method.parameters},
            "similarity": similarity,
        }
        if spec.replaced:
            lineage["replacedInputs"] = [_lineage_entry(entry) for entry in spec.inputs if entry not in contributions]
        if self.base.classes.is_multilabel:
            class_counts = spec.class_counts or {}
            lineage["trainingCounts"] = {  # each hospital's training images per finding, as [absent, present]
                hospital: np.reshape(counts, (-1, 2)).tolist() for hospital, counts in class_counts.items() if counts
            }
        report: dict[str, Any] = {
            "weights_sha256": sha256_file(self.weights_path),
            "head": refit.report.model_dump(mode="json", exclude=None if refit.report.guests else {"guests"}),
            "evaluation": evaluate_reference_set(refit.held_out_results),
        }
        if refit.untrained:
            report["untrained"] = [*refit.untrained]
        detector, ood_test = fit_and_check_detector(self.base, self.weights_path, refit.features)
        if ood_test:
            report["oodTest"] = ood_test
        store.save_ood_detector(name, detector)
        write_release(
            store.release(name),
            base=self.base,
            weights=self.weights_path,
            lineage=cast(Lineage, lineage | report),
            ood_detector=detector,
        )
        return {**report, "excluded": dict(refit.excluded)}  # each hospital is told its own entry


def _require_start_weights(store: Store, start_version: str) -> Path:
    """Return the path of the weights that a version starts from."""
    weights = store.weights(start_version)
    if not weights.is_file():
        raise FileNotFoundError(f"the weights of {start_version} are missing; they are rebuilt from its vectors")
    return weights


def _verified_input(store: Store, entry: VersionInput, expected_size: int) -> MergeInput:
    """Return a vector's file after verifying its size in bytes and its digest."""
    path = store.blob(entry.hospital, entry.digest)
    if not path.is_file() or path.stat().st_size != expected_size:
        # An OSError counts as transient, so the job is retried: the hospital may upload the file again.
        raise FileNotFoundError(
            f"the file of the vector {entry.data_vector} is lost; {entry.hospital!r} sends it again when its agent is "
            "restarted"
        )
    if f"sha256:{sha256_file(path)}" != entry.digest:
        raise ArtifactError(
            f"the stored vector {entry.data_vector} is altered",
            remedy="restore the store's volume, or let the hospital train and send a new one",
        )
    return MergeInput(path, entry.digest)


def _lineage_entry(entry: VersionInput) -> dict[str, Any]:
    """Return a vector's entry in `release.json`."""
    fields = {
        "vector": entry.data_vector,
        "hospital": entry.hospital,
        "digest": entry.digest,
        "sampleCount": entry.sample_count,
    }
    if entry.generation:
        fields["generation"] = entry.generation
    return fields


def _summarise_similarity(hospitals: Sequence[str], gram: DoubleArray) -> dict[str, Any]:
    """Return the vectors' norms and pairwise cosine similarities, sorted by hospital."""
    order = sorted(range(len(hospitals)), key=hospitals.__getitem__)
    sorted_gram = gram[np.ix_(order, order)]
    norms = np.sqrt(np.diag(sorted_gram))
    return {
        "hospitals": [hospitals[index] for index in order],
        "norms": [float(f"{norm:.6g}") for norm in norms],
        "cosine": [[round(float(value), 4) for value in row] for row in cosine_matrix(sorted_gram)],
    }
