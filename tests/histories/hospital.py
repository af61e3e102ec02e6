"""A hospital with the real agent, whose training and evaluation compute nothing.

Each training adds 1 to a weight of its own, its *axis*. So a model's weights are its vectors' coefficients, and a test
reads from a file's bytes what is in it, without asking the code under test.
"""

from dataclasses import dataclass, field
from functools import cache
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
import torch
from PIL import Image

from agent.consent.review import read_index
from agent.evaluation.evaluator import ReleaseEvaluator
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import write_tensors
from datavector.training.disk_usage import RESULT_FILE, TUNED_WEIGHTS_FILE
from datavector.training.inference import ModelOutputs
from datavector.training.train import TrainResult
from datavector.training.trainer import EpochReport
from datavector.utils.clock import DAY, utc_now
from datavector_trials.simulation.virtual_agent import VirtualAgent

AXES = "rest.values"  # a tensor of `make_base` that the network does not use
MIN_CLASS_SIZE = 2


def coefficients(base: BaseModelFolder, weights: Path) -> np.ndarray:
    """Return the coefficient of each training's vector in a model, by axis."""
    with base.open() as pretrained, base.open_weights(weights) as model:
        difference = model.read(AXES).astype(float) - pretrained.read(AXES)
    return np.where(abs(difference) > 1e-5, difference, 0)


class Training(NamedTuple):
    """All that decides a vector. `start` has the coefficients of the model that it is trained from."""

    hospital: str
    patients: frozenset[str]
    start: tuple[tuple[int, float], ...]
    seed: int


class Images:
    """A manifest of patients with one image each."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self.manifest = folder / "manifest.csv"
        self._rows: dict[str, str] = {}
        self._count = 0
        self.add(2 * MIN_CLASS_SIZE, "test")
        self.add(12)

    def add(self, count: int, split: str = "train") -> None:
        for number in range(self._count, self._count + count):
            pixels = np.random.default_rng(number).integers(256, size=(8, 8, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(self.manifest.with_name(f"{number}.png"))
            self._rows[f"P{number}"] = f"{number}.png,{'ab'[number % 2]},P{number},{split}"
        self._count += count
        self._write()

    def patients(self, split: str) -> list[str]:
        return [patient for patient, row in self._rows.items() if row.endswith(split)]

    def rename(self, patient: str, name: str) -> None:
        self._rows[name] = self._rows.pop(patient).replace(f",{patient},", f",{name},")
        self._write()

    def _write(self) -> None:
        self.manifest.write_text("\n".join(["file,label,patient,split", *self._rows.values()]))


class Killed(BaseException):
    """Ends an agent as SIGKILL does: no handler of `Exception` sees it."""


@dataclass
class Hospital(VirtualAgent):
    """An agent that is started again after a kill.

    Attributes:
        trainings: those of all hospitals. The index is the axis.
        sent: the trainings whose vectors this hospital has uploaded.
        calls_until_kill: the agent is killed after that many more calls, before it reads the reply.
    """

    trainings: list[Training] = field(default_factory=list)
    sent: set[Training] = field(default_factory=set)
    calls_until_kill: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        self.state = StateFolder(self.settings.state)
        self._idle_run_at = None

    def notice_change(self) -> None:
        """Poll and run again as usual, since something has changed at the hospital."""
        self._worked_at = utc_now()

    def step(self) -> None:
        if self._run is None and self._is_run_needless():
            self.wake_at += self.period
            return
        is_start = self._run is None
        try:
            super().step()
        except Killed:
            self.wake_at = utc_now()
            return
        if is_start and self._run is None:
            self._idle_run_at = utc_now()

    def _is_run_needless(self) -> bool:
        """Whether a run with --once has found nothing to do, long after the last change. This only saves time."""
        changed_at = max(self.aggregator.changed_at, self._worked_at)
        was_idle = self._idle_run_at and self._idle_run_at > changed_at + DAY / 2
        return bool(self.period and was_idle)

    def call(self, method, requests):
        if method == "Upload":
            self.sent.add(self._last_training)
        replies = super().call(method, requests)
        if self.calls_until_kill is not None:
            self.calls_until_kill -= 1
            if not self.calls_until_kill:
                self.calls_until_kill = None
                raise Killed
        return replies

    def train(self, base, images, _validation, settings, folder, *, on_start, on_epoch, **_) -> TrainResult:
        """Do what `datavector.training.train.train` does with its folder and its callbacks."""
        start = coefficients(base, base.start).round(4) if base.start else []
        training = self._last_training = Training(
            self.settings.hospital,
            frozenset(record.group for record in images.records),
            tuple((axis, value) for axis, value in enumerate(start) if value),
            settings.seed,
        )
        if training not in self.trainings:
            self.trainings.append(training)
        axis = self.trainings.index(training)
        result, weights = folder / RESULT_FILE, folder / TUNED_WEIGHTS_FILE
        if not (result.is_file() and result.read_text() == str(axis)):
            on_start(SimpleNamespace(total_steps=1, batch_size=1))
            self.pass_training_time()
            on_epoch(EpochReport(1, 1, *6 * [0.0]))
            with base.open_start_weights() as file:
                tensors = {spec.name: file.read(spec.name).copy() for spec in base.trainable_layout.tensors}
            tensors[AXES][axis] += 1
            # Their sum is rounded, and so depends on the order of the vectors.
            tensors["head.weight"] += np.random.default_rng(axis).normal(0, 0.01, tensors["head.weight"].shape)
            folder.mkdir(parents=True, exist_ok=True)
            write_tensors(weights, base.trainable_layout, tensors.values())
            result.write_text(str(axis))
        return TrainResult(weights, 1, len(images), np.zeros((2, 2)), (), epochs=1, steps=1, learning_rate=0.1)


def skip_networks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let agents build and run no network. They still download each model, check its distance, and count results."""

    def run_inference(_network, base, images, **_):
        """The more images a hospital has, the further they lie from 0."""
        logits = torch.zeros(len(images), 2)
        return ModelOutputs(logits, torch.full((len(images), base.features), float(len(images))), logits)

    for name in ("build_on_device", "load_weights"):
        monkeypatch.setattr(f"agent.evaluation.evaluator.{name}", lambda *_: None)
    monkeypatch.setattr("agent.evaluation.evaluator.run_baselines", lambda *_: {})
    monkeypatch.setattr("agent.evaluation.evaluator.run_inference", run_inference)
    monkeypatch.setattr(ReleaseEvaluator, "_write_local_report", lambda *_: None)
    monkeypatch.setattr("agent.participant.tasks.judge_served_release", lambda *_: None)
    monkeypatch.setattr("datavector.training.head_init.fit_own_head", lambda *_, **__: {})
    monkeypatch.setattr("datavector.training.device.release_gpu_memory", lambda: None)


def skip_repeated_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    """Parse an unchanged manifest only once, and do not compare pixels. Those would take a third of the time."""
    indexes = {}

    def read_cached_index(state, data, options):
        key = (data.path, data.path.read_bytes())
        if key not in indexes:
            indexes[key] = read_index(state, data, options)
        return indexes[key]

    monkeypatch.setattr("agent.consent.review.read_index", read_cached_index)
    monkeypatch.setattr("agent.training.finetune.check_decoded_images", lambda *_, **__: [])
    monkeypatch.setattr("importlib.metadata.version", cache(metadata.version))
