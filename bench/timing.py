"""Whether timing changes the model: real always-on agents, receiver, reconciler and merge jobs, on three schedules.

Time is virtual. An agent that begins a training is paused until the schedule lets it finish, and the reconciler runs
whenever no agent is working. That replaces the quiet period; the policy is otherwise the default one.

For every release it prints the test metrics, and the coefficients of the vectors, by regression on the weights.
A finished schedule is not run again, and schedules with the same seed share their first trainings.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from aggregator.control.reconciler import Reconciler
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.embedded.main import open_registry
from aggregator.receiver.service import Receiver
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import Phase, newest_served
from aggregator.settings import ReceiverSettings
from aggregator.store.files import Store
from bench.runs import Run, create_runs_parser, open_runs
from bench.tables import print_table
from datavector.artifacts.safetensors_io import TensorFile
from datavector.artifacts.vector import open_vector
from datavector.data.index.manifest import write_manifest
from datavector.demo.deployment import LocalDeployment
from datavector.demo.preparation import issue_certificates
from datavector.simulation.options import RowKind
from datavector.simulation.results import Row, format_difference
from datavector.utils.fs import write_json

WEEK = 7 * 24 * 60
AGENT = ("agent", "--set", "log_level=debug", "--set", "visits.a_day=1000")  # days pass in minutes
IDLE_POLL = "poll outcome: none"
SAMPLED_WEIGHTS = 2000  # of each tensor, for the regression
METRICS = ("balanced_accuracy", "auroc")


class Schedule(NamedTuple):
    """In minutes, from the smallest hospital to the largest: when each joins, and how long its trainings take."""

    joins: Sequence[int] = (0, 0, 0, 0)
    trains: Sequence[int] = (30, 30, 30, 30)
    seed: int = 0


SCHEDULES = {
    "lock-step": Schedule(),
    "other-seed": Schedule(seed=1),
    "speeds": Schedule(trains=(10, 15, 40, 60)),
    "late-joiners": Schedule(joins=(2 * WEEK, 0, 0, WEEK)),
}


class Trial:
    """One schedule's processes. `folder/kept` gets every vector and model, since the store erases replaced ones."""

    def __init__(self, run: Run, schedule: Schedule, folder: Path) -> None:
        self.run = run
        self.seed = schedule.seed
        self.folder = folder
        hospitals = sorted(run.partition.hospitals, key=lambda name: len(run.partition.hospitals[name]))
        self.minutes = dict(zip(hospitals, schedule.trains, strict=True))
        self.finishes = {name: at + self.minutes[name] for name, at in zip(hospitals, schedule.joins, strict=True)}
        self.now = 0
        self.agents: dict[str, BaseProcess] = {}
        self.connections = Counter[str]()
        self.releases: dict[str, dict[str, Any]] = {}
        shutil.rmtree(folder, ignore_errors=True)
        (folder / "kept").mkdir(parents=True)
        issue_certificates(folder / "certs", hospitals)
        self.deployment = LocalDeployment(folder, folder / "certs")
        self.store = Store(folder / "store")
        base = self.store.import_base(run.federation.base.path)
        self.registry = open_registry(self.store.root)
        spec = {"baseModelRef": base.digest, "trigger": {"quietPeriodSeconds": 0}}
        self.registry.set_policies([MergePolicy.parse({"metadata": {"name": "bench"}, "spec": spec})])
        self.reconciler = Reconciler(self.store, self.registry, SubprocessJobRunner(self.store.root))

    async def play(self) -> None:
        """Run the schedule until nothing happens any more, and write `record.json`."""
        self.reconciler.reconcile()
        settings = {"listen": "127.0.0.1:0", "tls": self.deployment.tls("aggregator"), "limits": {"poll_seconds": 2}}
        receiver = Receiver(self.store, ReceiverSettings.model_validate(settings), wake=lambda: None)
        self.deployment.address = await receiver.start()
        with ExitStack() as processes:
            while self.finishes:
                self.now = min(self.finishes.values())
                finishing = [name for name, at in self.finishes.items() if at == self.now]
                print(f"{self.folder.name}, minute {self.now}: trainings of {', '.join(finishing)}", flush=True)
                await self._finish_trainings(finishing, processes)
                await self._merge()
                while await self._let_agents_work():
                    await self._merge()
        await receiver.stop()
        vectors = {vector.name: vector.dump()["spec"] for vector in self.registry.vectors()}
        record = {"releases": [*self.releases.values()], "vectors": vectors, "connections": self.connections}
        write_json(self.folder / "record.json", record)

    async def _finish_trainings(self, hospitals: Sequence[str], processes: ExitStack) -> None:
        """Let these agents train and upload. They are paused afterwards, so the uploads are simultaneous."""
        for name in hospitals:
            del self.finishes[name]
            uploads = self._count(name, "delivered: ")
            first_training = self.folder.parent / f"first-{self.seed}" / name
            state = self.deployment.state_folder(name)
            if name not in self.agents:
                if first_training.is_dir():
                    shutil.copytree(first_training, state)
                manifest = self.folder / name / "manifest.csv"
                write_manifest(manifest, self.run.partition.hospitals[name], folder=self.folder)
                training = self.run.federation.settings.training.model_dump(exclude_defaults=True)
                self.deployment.write_agent(
                    name, manifest, training | {"seed": self.seed, "max_retrains_per_day": 99}, {}
                )
                self.agents[name] = processes.enter_context(self.deployment.start(name, AGENT, threads=1))
                processes.callback(self._signal, name, signal.SIGCONT)
                self.connections[name] += 1
            self._signal(name, signal.SIGCONT)
            while self._count(name, "delivered: ") == uploads or any(state.glob("again/*")):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            self._signal(name, signal.SIGSTOP)
            if not first_training.is_dir():
                shutil.copytree(state, first_training, ignore=shutil.ignore_patterns("ledger*", "vector*", "taught*"))

    async def _let_agents_work(self) -> bool:
        """Let each agent poll until it is idle or begins a training. Return whether any has evaluated a release."""
        has_evaluated = False
        for name in sorted(self.agents.keys() - self.finishes.keys()):
            polls = self._count(name, IDLE_POLL)
            visits = self._count(name, "evaluation of")
            trainings = self._count(name, "fine-tuning in")
            self._signal(name, signal.SIGCONT)
            is_training = False
            while not is_training and self._count(name, IDLE_POLL) < polls + 2:
                await asyncio.sleep(0.05)
                is_training = self._count(name, "fine-tuning in") > trainings
            self._signal(name, signal.SIGSTOP)
            if is_training:
                self.finishes[name] = self.now + self.minutes[name]
            new_visits = self._count(name, "evaluation of") - visits
            self.connections[name] += max(new_visits, is_training)
            has_evaluated |= new_visits > 0
        return has_evaluated

    def _signal(self, hospital: str, number: int) -> None:
        process = self.agents[hospital]
        if process.pid and process.is_alive():
            os.kill(process.pid, number)

    def _count(self, hospital: str, text: str) -> int:
        """Count a text in a running agent's log."""
        if hospital not in self.agents:
            return 0
        log = self.deployment.log(hospital)
        if not self.agents[hospital].is_alive():
            raise SystemExit(f"the agent of {hospital} has ended: see {log}")
        return log.read_text().count(text)

    async def _merge(self) -> None:
        for hospital, sha256 in self.store.blobs():
            self._keep(self.store.blob(hospital, f"sha256:{sha256}"), sha256)
        while True:
            self.reconciler.reconcile()
            versions = self.registry.versions()
            for version in versions:
                if version.status.phase is Phase.READY and version.status.head and version.name not in self.releases:
                    self._keep(self.store.weights(version.name), version.name)
                    self.releases[version.name] = {
                        "name": version.name,
                        "minute": self.now,
                        "head": version.status.head.kind,
                    }
            if served := newest_served(versions):
                self.releases[served.name]["served"] = True
            if not self.reconciler.jobs.running():
                return
            await asyncio.sleep(1)

    def _keep(self, path: Path, name: str) -> None:
        if not (self.folder / "kept" / name).exists():
            (self.folder / "kept" / name).hardlink_to(path)


def report(run: Run, folder: Path) -> Row:
    """Print a finished schedule's releases and costs, and return the metrics of the model that is served in the end."""
    base = run.federation.base
    evaluator = run.federation.evaluator
    record = json.loads((folder / "record.json").read_bytes())
    vectors = sorted(record["vectors"].values(), key=lambda spec: (spec["generation"], spec["hospital"]))

    def sample(file: TensorFile) -> np.ndarray:
        names = [spec.name for spec in base.trainable_layout.tensors if spec.name not in base.head_tensors]
        with file:
            return np.concatenate([file.read(name).ravel()[:SAMPLED_WEIGHTS] for name in names]).astype(np.float64)

    files = [folder / "kept" / spec["artifact"]["digest"].removeprefix("sha256:") for spec in vectors]
    matrix = np.stack([sample(open_vector(file, base)) for file in files], axis=1)
    served: list[Row] = []
    lines = {}
    for release in record["releases"]:
        weights = folder / "kept" / release["name"]
        row = evaluator.row(RowKind.MERGED, release["name"], evaluator.test_logits(weights))
        coefficients = np.linalg.lstsq(matrix, sample(base.open_weights(weights)) - sample(base.open()))[0].round(3)
        terms = Counter((spec["generation"], value) for spec, value in zip(vectors, coefficients, strict=True) if value)
        changes = ["", ""]
        if release.get("served"):
            changes = [
                format_difference(min(row.difference(earlier, metric) for earlier in served)) if served else "first"
                for metric in METRICS
            ]
            served.append(row)
        lines[f"{release['minute']} min, {release['name']}"] = [
            " + ".join(f"{count} x {value}" for (_, value), count in terms.items()),
            "final" if release["head"] == "hospitals" else "provisional",
            *(f"{100 * row.bootstrap.estimate(metric).value:.1f}" for metric in METRICS),
            *changes,
        ]
    titles = ["Coefficients", "Head", "BA", "AUROC", "If served: BA minus best earlier", "AUROC minus best earlier"]
    print_table(f"{folder.name}:", titles, lines)
    trainings = Counter(spec["hospital"] for spec in vectors)
    costs = {name: [str(trainings[name]), str(record["connections"][name])] for name in trainings}
    print_table("Each hospital's work:", ["Trainings", "Connections"], costs)
    return served[-1]


def main() -> None:
    parser = create_runs_parser(__doc__)
    parser.add_argument("--schedules", nargs="+", choices=SCHEDULES, default=[*SCHEDULES])
    arguments = parser.parse_args()
    for run in open_runs(arguments):
        final_models = {}
        for name in arguments.schedules:
            folder = run.federation.folder / "timing" / name
            if not (folder / "record.json").is_file():
                asyncio.run(Trial(run, SCHEDULES[name], folder).play())
            final_models[name] = report(run, folder)
        first, *others = final_models
        differences = {
            name: [format_difference(final_models[name].difference(final_models[first], metric)) for metric in METRICS]
            for name in others
        }
        print_table(f"Final model minus that of {first}, in points:", ["BA", "AUROC"], differences)


if __name__ == "__main__":
    main()
