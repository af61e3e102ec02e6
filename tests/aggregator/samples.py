"""Factories for the aggregator's resources. Times are given in seconds since START."""

import hashlib
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from aggregator.control.planning.merges import new_version
from aggregator.control.planning.revocation import mark_withdrawn, revoke_affected
from aggregator.control.planning.vector_index import by_hospital
from aggregator.resources.common import Artifact, Metadata
from aggregator.resources.policy import (
    GenerationSettings,
    MergePolicy,
    MethodChoice,
    PolicyMetadata,
    PolicySpec,
    Trigger,
)
from aggregator.resources.vector import DataVector, VectorSpec, VectorStatus
from aggregator.resources.version import Evaluation, ModelVersion, Phase
from datavector.artifacts.base_model import BaseModelFolder, Input, Origin
from datavector.artifacts.safetensors_io import Layout, TensorSpec
from datavector.artifacts.training_recipe import Recipe
from datavector.labels import UNNAMED_CLASSES

START = datetime(2030, 1, 1, tzinfo=UTC)
BASE = BaseModelFolder(
    path=Path("base"),
    name="scans",
    architecture="tiny",
    classes=UNNAMED_CLASSES,
    input=Input(size=32, mean=(0.5, 0.5, 0.5), std=(0.5, 0.5, 0.5)),
    head_seed=0,
    pretrained="",
    origin=Origin(),
    trained=("weight",),
    recipe=Recipe(),
    reference_summary={},
    layout=Layout((TensorSpec("weight", (200,)),)),  # so that a vector has 1000 bytes
    digest="sha256:" + "b" * 64,
)
SCORE = {"images": 50, "accuracy": 0.9, "margin": 0.08, "balancedAccuracy": 0.85, "balancedMargin": 0.1}


def at(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


def policy(
    name: str = "brain",
    *,
    min_hospitals: int = 2,
    quiet: float = 60,
    max_wait: float = 3600,
    method: str = "sum",
    history: int = 5,
    suspend: bool = False,
    retention_days: float = 30,
    base: str = BASE.digest,
    generations: int = 3,
    together: int | None = None,
    wait: float | None = None,
) -> MergePolicy:
    return MergePolicy(
        metadata=PolicyMetadata(name=name),
        spec=PolicySpec(
            base_model_ref=base,
            method=MethodChoice(name=method),
            trigger=Trigger(
                min_hospitals=min_hospitals, together=together, quiet_period_seconds=quiet, max_wait_seconds=max_wait
            ),
            history_limit=history,
            suspend=suspend,
            retention_days=retention_days,
            generations=GenerationSettings(most=generations, wait_seconds=wait),
        ),
    )


def vector(
    hospital: str,
    sequence: int = 1,
    *,
    at: float = 0,
    withdrawn: bool = False,
    base: str = BASE.digest,
    content: str | None = None,
    images: int = 100,
    start: ModelVersion | None = None,
    generation: int | None = None,
    top_up_of: int | None = None,
) -> DataVector:
    """Return a stored vector. `content` determines its name and digest, and defaults to `hospital-sequence`."""
    content = content or f"{hospital}-{sequence}"
    if generation is None:
        generation = start.spec.generation + 1 if start else 0
    return DataVector(
        metadata=Metadata(name=content),
        spec=VectorSpec(
            hospital=hospital,
            base_model_ref=base,
            sequence=sequence,
            artifact=Artifact(digest="sha256:" + hashlib.sha256(content.encode()).hexdigest(), size=1000),
            sample_count=images,
            class_counts=(images // 2, images - images // 2),
            consent="Withdrawn" if withdrawn else "Granted",
            start=start.name if start else None,
            generation=generation,
            top_up_of=top_up_of,
        ),
        status=VectorStatus(
            stored_at=START + timedelta(seconds=at), withdrawn_at=START + timedelta(seconds=at) if withdrawn else None
        ),
    )


def version(
    merge_policy: MergePolicy,
    *vectors: DataVector,
    phase: Phase = Phase.PENDING,
    at: float = 0,
    **changes: Any,
) -> ModelVersion:
    """Return the merge of the newest `vectors`, in `phase` since the time `at`. A Ready one is a last model."""
    merged = new_version(merge_policy, BASE, by_hospital(vector for vector in vectors if vector.has_consent).values())
    time = START + timedelta(seconds=at)
    if phase is Phase.READY:
        changes = {"ready_at": time, "is_last": True, **changes}
    return merged.with_phase(phase, now=time, **changes)


def evaluation(**hospitals: bool) -> Evaluation:
    """Return scores for the reference set and for `hospitals`. Each value says whether the validation is external."""
    scores = {name: {**SCORE, "external": external} for name, external in hospitals.items()}
    return Evaluation.model_validate({"site": SCORE, "hospitals": scores, "all": SCORE if scores else None})


def withdraw(
    vectors: Iterable[DataVector], versions: Iterable[ModelVersion], hospital: str, now: datetime
) -> tuple[list[DataVector], list[ModelVersion]]:
    """Return a hospital's vectors as withdrawn, and the versions that this revokes."""
    withdrawn = [mark_withdrawn(vector, now) for vector in vectors if vector.spec.hospital == hospital]
    return withdrawn, revoke_affected({vector.spec.artifact.digest for vector in withdrawn}, versions, now)
