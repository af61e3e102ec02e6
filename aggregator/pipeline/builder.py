"""A version while it is made, step by step: its vectors are compared, merged and judged, and its release is written."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from aggregator.pipeline.head_refit import Solved, ask_merged, ask_start, solve, trained_heads
from aggregator.pipeline.screening import find_harmful
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion, VersionInput
from aggregator.store.files import Store
from aggregator.store.private_statistics import GuestBook
from datavector.artifacts.base_model import BaseModel
from datavector.errors import ArtifactError
from datavector.evaluation.classification import capped
from datavector.evaluation.patient_counts import Counts
from datavector.labels import count_images
from datavector.merge import MergeInput, gram_matrix, merge_vectors
from datavector.merge.apply_vector import replace_tensors
from datavector.merge.batchnorm import pooled_statistics, statistic_norms
from datavector.merge.outliers import find_fully_tuned_outliers, find_outliers
from datavector.merge.vector_set import DoubleArray, cosines
from datavector.release.evaluation import evaluate_site
from datavector.release.ood import Familiar
from datavector.release.write import write_release
from datavector.utils.fs import sha256_file


@dataclass(frozen=True)
class Making:
    """A version while it is made.

    Attributes:
        base: the base model, with the network from which the version starts.
        vectors: the added vectors by name, and the held ones of their generations that still have a file.
    """

    store: Store
    version: ModelVersion
    base: BaseModel
    vectors: Mapping[str, MergeInput]

    @classmethod
    def begin(cls, store: Store, name: str) -> Making:
        """Reads a version from the store, and checks the files of its vectors."""
        version = ModelVersion.parse(store.read_version(name))
        spec = version.spec
        base = store.base(spec.base_model_ref)
        if spec.start:
            base = base.going_on(_start(store, spec.start))
        generations = {entry.generation for entry in spec.inputs if not entry.held}
        vectors = {
            entry.data_vector: _input(store, entry, base.vector_layout.size)
            for entry in spec.inputs
            if not entry.held
            or (entry.generation in generations and store.blob(entry.hospital, entry.digest).is_file())
        }
        return cls(store, version, base, vectors)

    @property
    def weights(self) -> Path:
        """The file for the merged network."""
        return self.store.weights(self.version.name)

    def added(self, but: Set[str] = frozenset()) -> list[VersionInput]:
        """The vectors that the version adds to the network from which it starts, without those of some names."""
        return [entry for entry in self.version.spec.inputs if not (entry.held or entry.data_vector in but)]

    def compare(self) -> tuple[dict[str, str], dict[str, Any]]:
        """Compares the added vectors with the others of their generation.

        Returns:
            By vector, the reason why it is out of line; and the norms and cosines of the newest generation's vectors.
        """
        found, cohort = dict[str, str](), dict[str, Any]()
        known = [entry for entry in self.version.spec.inputs if entry.data_vector in self.vectors]
        for generation in sorted({entry.generation for entry in known}):
            there = [entry for entry in known if entry.generation == generation]
            files = [self.vectors[entry.data_vector] for entry in there]
            gram = gram_matrix(self.base, files)
            reasons = zip(there, self._find_outliers(there, gram), strict=True)
            found |= {entry.data_vector: reason for entry, reason in reasons if reason and not entry.held}
            cohort = _cohort([entry.hospital for entry in there], gram)
        return found, cohort

    def _find_outliers(self, entries: Sequence[VersionInput], gram: DoubleArray) -> list[str]:
        paths = [self.vectors[entry.data_vector].path for entry in entries]
        if not self.base.recipe.refits_head:
            return find_outliers(gram, statistic_norms(self.base, paths))
        heads = np.array([head.norm for head in trained_heads(self.base, paths)])
        steps = np.array([self.base.recipe.expected_steps(entry.sample_count) for entry in entries])
        return find_fully_tuned_outliers(gram, heads, steps)

    def merge(self, weights: Path, but: Set[str] = frozenset()) -> None:
        """Adds the vectors to the network from which the version starts; for a trial without those of some names."""
        method, added = self.version.spec.method, self.added(but)
        counted = capped([entry.sample_count for entry in added])
        inputs = [
            replace(self.vectors[each.data_vector], samples=int(n)) for each, n in zip(added, counted, strict=True)
        ]
        taught = {entry.hospital for entry in added}
        share = len(taught) / len(taught | {entry.hospital for entry in self.version.spec.inputs if entry.held})
        statistics = pooled_statistics(self.base, [each.path for each in inputs])
        merge_vectors(self.base, inputs, method.name, method.parameters, weights, share=share, statistics=statistics)

    def solve(self) -> Solved:
        """Solves the last layer of the merged network, which then has it."""
        store, spec = self.store, self.version.spec
        # Of a hospital's vectors that of the newest generation counts, so it comes last.
        images = {entry.hospital: entry.told_count for entry in sorted(spec.inputs, key=lambda each: each.generation)}
        taught = spec.class_counts or {}  # only with several labels
        images |= {name: count_images(np.array(counts), 2) for name, counts in taught.items()}
        # Hospitals get the directions, so they are chosen from the added vectors alone, which are whole companies.
        files, known = [self.vectors[entry.data_vector].path for entry in self.added()], store.directions(spec.body)
        visits = {each.hospital: store.sums(spec.body, each.hospital) for each in spec.visits}
        book = GuestBook(store.root)
        guests = book.read(spec.body, {guest.hospital: guest.digest for guest in spec.guests if not guest.held})
        solved = solve(self.base, self.weights, files, [*images.values()], visits, known, guests)
        replace_tensors(self.weights, self.base, solved.head)
        store.save_directions(spec.body, solved.directions)
        if solved.frame:
            book.save_frame(spec.body, solved.frame)
        return solved

    def find_harmful(self, answers: Counts | None) -> dict[str, str]:
        """The vectors that spoil the version, with the reasons. Those that are in a release already are not tried.

        Args:
            answers: of the version to all of the site's images, counted; None without images.
        """
        released = {name for added in self.store.released().values() for name in added}
        trial = self.weights.with_name("trial.safetensors")

        def without(names: frozenset[str]) -> Counts:
            if not self.added(names):
                return ask_start(self.base)
            self.merge(trial, names)
            return ask_merged(self.base, trial)

        try:
            return find_harmful(answers, self.version.added.keys() - released, without, self.base.classes)
        finally:
            trial.unlink(missing_ok=True)

    def release(self, solved: Solved, cohort: Mapping[str, Any]) -> dict[str, Any]:
        """Writes the release of the merged network.

        Args:
            cohort: as `compare` returns it.
        Returns:
            The release's part of the version's report.
        """
        store, name, spec = self.store, self.version.name, self.version.spec
        lineage = {
            "version": name,
            "created": utc_now().isoformat(timespec="seconds"),
            "inputs": [_described(entry) for entry in spec.inputs],
            "inputsHash": spec.inputs_hash,
            "method": {"name": spec.method.name, "parameters": spec.method.parameters},
            "cohort": cohort,
        }
        if self.base.classes.is_multilabel:
            taught = spec.class_counts or {}
            lineage["taught"] = {
                name: np.reshape(counts, (-1, 2)).tolist() for name, counts in taught.items() if counts
            }
        report = {
            "weights_sha256": sha256_file(self.weights),
            "head": solved.report.model_dump(mode="json", exclude=None if solved.report.guests else {"guests"}),
            "evaluation": evaluate_site(solved.site),
        }
        familiar = None if solved.features is None else Familiar.learn(solved.features)
        if familiar:
            store.save_familiar(name, familiar.pack())
        write_release(
            store.release(name), base=self.base, weights=self.weights, lineage=lineage | report, familiar=familiar
        )
        return report


def _start(store: Store, version: str) -> Path:
    """The weights of the network that a version starts from."""
    weights = store.weights(version)
    if not weights.is_file():
        raise FileNotFoundError(f"the network of {version} is lost; it is made again from its vectors")
    return weights


def _input(store: Store, entry: VersionInput, size: int) -> MergeInput:
    """A vector, checked against the digest that it was stored by. A whole file has `size` bytes."""
    path = store.blob(entry.hospital, entry.digest)
    if not path.is_file() or path.stat().st_size != size:
        # An OSError, so that the job is tried again: the file may come back.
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


def _described(entry: VersionInput) -> dict[str, Any]:
    """The entry of a vector in a release."""
    generation = {"generation": entry.generation} if entry.generation else {}
    named = {"vector": entry.data_vector, "hospital": entry.hospital, "digest": entry.digest}
    return {**named, "sampleCount": entry.sample_count, **generation}


def _cohort(hospitals: Sequence[str], gram: DoubleArray) -> dict[str, Any]:
    """Norms and cosines of the vectors, sorted by hospital."""
    order = sorted(range(len(hospitals)), key=hospitals.__getitem__)
    ordered = gram[np.ix_(order, order)]
    norms = np.sqrt(np.diag(ordered))
    return {
        "hospitals": [hospitals[index] for index in order],
        "norms": [float(f"{norm:.6g}") for norm in norms],
        "cosine": [[round(float(value), 4) for value in row] for row in cosines(ordered)],
    }
