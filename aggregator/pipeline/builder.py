"""The steps that build a version: screen the vectors, merge them, adapt the head, and write the release.

A version *adds* vectors to its *parent model*, which is the base model or an earlier version. It *inherits* the vectors
of the versions that it builds on.

Tests: tests/aggregator/test_job.py.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, cast

import numpy as np

from aggregator.pipeline.harmful_vectors import find_harmful_vectors
from aggregator.pipeline.release_head import ReleaseHead, evaluate_held_out, write_release_weights
from aggregator.pipeline.swapped_labels import SwapTest
from aggregator.pipeline.untrained_classes import find_untrained
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion, VersionInput
from aggregator.store.files import Store
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.reference_images import load_reference
from datavector.errors import ArtifactError
from datavector.evaluation.classification import cap_sample_counts
from datavector.evaluation.patient_counts import EvaluationResults
from datavector.merge import MergeInput, merge_vector_files
from datavector.merge.outliers import find_outliers, measure_vectors
from datavector.merge.vector_set import DoubleArray, cosine_matrix
from datavector.release.graph.ood_check import fit_and_check_detector
from datavector.release.pooled_results import evaluate_reference_set
from datavector.release.schema import Lineage
from datavector.release.write import write_release
from datavector.utils.cpu_memory import thread_map
from datavector.utils.fs import sha256_file
from datavector.utils.paths import is_file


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
            or (entry.generation in generations and is_file(store.blob(entry.hospital, entry.digest)))
        ]
        files = thread_map(partial(_verified_input, store, expected_size=base.vector_layout.size), entries)
        vectors = {entry.data_vector: file for entry, file in zip(entries, files, strict=True)}
        return cls(store, version, base, vectors)

    @property
    def weights_path(self) -> Path:
        """The file for the released weights, which have the adapted head."""
        return self.store.weights(self.version.name)

    @cached_property
    def untrained(self) -> list[str]:
        """The classes or findings that the release must never predict."""
        return find_untrained(self.base, [entry.class_counts for entry in self.version.spec.inputs])

    @cached_property
    def new_vectors(self) -> Set[str]:
        """The names of the added vectors that have never been released."""
        released = {name for added in self.store.released_vectors().values() for name in added}
        return self.version.added_vectors.keys() - released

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
            measures = measure_vectors(self.base, [self.vectors[entry.data_vector] for entry in entries])
            steps = [self._training_length(entry) for entry in entries]
            for entry, reason in zip(entries, find_outliers(measures, np.array(steps)), strict=True):
                if reason and not entry.is_inherited:
                    outliers[entry.data_vector] = reason
            similarity = _summarise_similarity([entry.hospital for entry in entries], measures.gram)
        has_passed_before = self.version.added_vectors in self.store.released_vectors().values()
        return {} if has_passed_before else outliers, similarity

    def _training_length(self, entry: VersionInput) -> float:
        """Return a vector's steps at the recipe's learning rate. A hospital may have trained longer, or faster."""
        recipe, training = self.base.recipe, entry.training
        announced = training.steps * training.learning_rate / recipe.learning_rate if training else 0
        return max(recipe.expected_steps(entry.sample_count, self.base.classes.max_images), announced)

    def find_swapped_labels(self, exclude: Set[str]) -> dict[str, str]:
        """Return {vector name: reason} for the new first vectors, but those in `exclude`, that confuse two classes."""
        unjudged = [entry for entry in self.added_inputs(exclude) if entry.data_vector in self.new_vectors]
        if self.version.spec.start or not unjudged or not (reference := load_reference(self.base)):
            return {}
        reasons = {}
        with self._trial_weights() as weights:
            for entry in unjudged:
                if test := SwapTest.plan(reference, self.base.classes, entry.class_counts):
                    merge_vector_files(self.base, [self.vectors[entry.data_vector]], "mean", {}, weights)
                    reasons[entry.data_vector] = test.run(self.base, weights)
        return {name: reason for name, reason in reasons.items() if reason}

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
        merge_vector_files(self.base, inputs, method.name, method.parameters, output, participation=participation)

    def adapt_head(self) -> ReleaseHead:
        """Write the released weights, from the merged ones."""
        merged = self.store.start_weights(self.version.name)
        return write_release_weights(self.base, merged, self.weights_path, self.untrained)

    def find_harmful_vectors(self, results: EvaluationResults | None) -> dict[str, str]:
        """Return {vector name: reason} for the new vectors that make the model much less accurate than its parent.

        Args:
            results: Of the whole model, on the held-out part of the reference set.
        """
        start = self.version.spec.start
        parent = self.store.weights(start) if start else self.base.path / BASE_WEIGHTS_FILE
        with self._trial_weights() as weights:

            def evaluate_without(names: frozenset[str]) -> EvaluationResults:
                if not self.added_inputs(names):
                    return evaluate_held_out(self.base, parent)
                self.merge(weights, names)
                trial = ReleaseHead.fit(self.base, weights, self.untrained)
                return cast(EvaluationResults, trial.held_out_results)  # there is a reference set

            return find_harmful_vectors(results, self.new_vectors, evaluate_without, self.base.classes)

    @contextmanager
    def _trial_weights(self) -> Iterator[Path]:
        path = self.weights_path.with_name("trial.safetensors")
        try:
            yield path
        finally:
            path.unlink(missing_ok=True)

    def release(self, head: ReleaseHead, similarity: Mapping[str, Any]) -> dict[str, Any]:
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
            newest_last = sorted(contributions, key=lambda entry: -entry.generation)  # new data arrive in generation 0
            lineage["trainingCounts"] = {  # each hospital's training images per finding, as [absent, present]
                entry.hospital: np.reshape(entry.class_counts, (-1, 2)).tolist()
                for entry in newest_last
                if entry.class_counts
            }
        report: dict[str, Any] = {
            "weights_sha256": sha256_file(self.weights_path),
            "head": head.origin,
            "evaluation": evaluate_reference_set(head.held_out_results),
        }
        if self.untrained:
            report["untrained"] = self.untrained
        detector, ood_test = fit_and_check_detector(self.base, self.weights_path, head.reference_features)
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
        return report


def _require_start_weights(store: Store, start_version: str) -> Path:
    """Return the path of the weights that a version starts from."""
    weights = store.start_weights(start_version)
    if not is_file(weights):
        raise FileNotFoundError(f"the weights of {start_version} are missing; they are rebuilt from its vectors")
    return weights


def _verified_input(store: Store, entry: VersionInput, expected_size: int) -> MergeInput:
    """Return a vector's file after verifying its size in bytes and its digest."""
    path = store.blob(entry.hospital, entry.digest)
    if not is_file(path) or path.stat().st_size != expected_size:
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
    fields: dict[str, Any] = {
        "vector": entry.data_vector,
        "hospital": entry.hospital,
        "digest": entry.digest,
        "sampleCount": entry.sample_count,
    }
    if entry.generation:
        fields["generation"] = entry.generation
    if training := entry.training:
        fields["training"] = {
            "epochs": training.epochs,
            "steps": training.steps,
            "learningRate": training.learning_rate,
            "noise": training.noise,
        }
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
