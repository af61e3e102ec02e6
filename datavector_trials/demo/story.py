"""The demo from images to a released model. `run_demo` has the steps in order.

The aggregator and the hospitals' agents are separate processes that talk over mutual TLS, as in a real deployment.

Tests: tests/integration/test_demo.py.
"""

import os
import shlex
import shutil
import sysconfig
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import torch

from agent.state_folder import StateFolder
from aggregator.resources.update import Outcome, StepName
from aggregator.store.files import Store
from aggregator.store.inbox import View
from datavector.api.release import Release
from datavector.data import ImageRecord
from datavector.data.index.manifest import write_manifest
from datavector.errors import NotReady
from datavector.inference.predict import Model
from datavector.inference.result_text import summarize
from datavector.inference.standalone_onnx import EXPORT_FILE, export_trusted
from datavector.labels import Classes
from datavector.training.device import choose_device, list_gpus
from datavector.utils.child_python import python_module
from datavector.utils.console import format_count, format_list
from datavector.utils.fs import link_or_copy
from datavector.utils.paths import exists, is_file
from datavector_trials.demo import preparation, report
from datavector_trials.demo.deployment import LocalDeployment, wait_for_update
from datavector_trials.demo.images.lesions import LABELS
from datavector_trials.demo.options import DemoOptions
from datavector_trials.demo.sources import DemoImages, generate_images
from datavector_trials.demo.steps import Step, Steps, print_detail, print_text, spinner

SHOWN_PREDICTIONS = 3
ABOUT_SYNTHETIC_IMAGES = {  # a hospital's about.toml
    "patients": "none: the images are synthetic",
    "labels": "set by the image generator",
    "devices": "none",
}


def run_demo(options: DemoOptions) -> None:
    """Run the demo, and leave a release, its export, report.json and report.png in the output folder."""
    output = options.output
    steps = Steps(skipped=() if options.withdrawal else [Step.WITHDRAWAL])
    device = choose_device(options.device)
    _print_introduction(options, device)

    with steps.run(Step.IMAGES, "Generating images"):
        images = _generate_images(options)
        _print_division(images)
    hospitals = list(images.hospitals)
    deployment = LocalDeployment(output / "sites", output / "certs")

    with steps.run(Step.BASE_MODEL, "Preparing the base model and certificates"):
        base = preparation.create_base_model(options, images)
        deployment.kit.write_authority(hospitals)
        print_detail(f"Created a CA and certificates for the aggregator and the hospitals in {output / 'certs'}")

    with deployment.aggregator(base.path, preparation.merge_policy(options, base, hospitals)) as store_folder:
        consortium = Consortium(options, deployment, Store(store_folder, read_only=True))
        with steps.run(Step.TRAINING, f"Local training, {format_count(options.epochs, 'epoch')}"):
            consortium.train(images)
        with steps.run(Step.MERGE, "Merging"):
            consortium.wait_for_merge(StepName.COLLECTING, f"Merged, {len(hospitals)} hospitals")
        if options.withdrawal:
            leaving, *hospitals = hospitals
            with steps.run(Step.WITHDRAWAL, f"Withdrawal: {leaving} takes its data vector back"):
                consortium.withdraw(leaving, hospitals)
                consortium.wait_for_merge(StepName.COLLECTING, f"Merged, after {leaving} withdrew")
        with steps.run(Step.RETRAINING, "Retraining from the merged model"):
            consortium.retrain(hospitals)
        with steps.run(Step.EVALUATION, "Federated evaluation"):
            version = consortium.evaluate(hospitals)
        with steps.run(Step.RELEASE, "Release"):
            consortium.fetch(version, hospitals[-1])
            export_trusted(output / "release", output / EXPORT_FILE, output / "certs" / "ca.crt")
            released = Model.open(output / "release", output / "certs" / "ca.crt", use_gpu=options.device != "cpu")
            release = Release(released, prevalence=None)
            _print_predictions(release, images.test, released.critical)
            example = _find_correctly_classified(release, images.test)

    with steps.run(Step.COMPARISON, "Comparing all models on the test set"):
        with spinner(lambda: "evaluating"):
            remaining = replace(images, hospitals={hospital: images.hospitals[hospital] for hospital in hospitals})
            result = report.compare_models(options, base, remaining, consortium.own_models, consortium.merged_models)
        print_detail(result.summary())
    report.write_report(result, steps.seconds, output)
    print_text(f"\n{report.verdict(result)}")
    if at_home := report.describe_errors_at_home(map(deployment.state_folder, hospitals), version):
        print_text(at_home)
    _print_outputs(output, deployment.state_folder(hospitals[-1]), sum(steps.seconds.values()))
    if example is not None:
        _print_predict_command(output, example)
    _print_web_page_command(output, store_folder)


@dataclass(frozen=True)
class Consortium:
    """The running aggregator and its hospitals. Each method performs one part of the demo, and prints the outcome.

    Attributes:
        own_models: a copy of each hospital's own model, for the final table.
        merged_models: the same for each merged model, by its name in that table.
    """

    options: DemoOptions
    deployment: LocalDeployment
    store: Store
    own_models: dict[str, Path] = field(default_factory=dict)
    merged_models: dict[str, Path] = field(default_factory=dict)

    def train(self, images: DemoImages) -> None:
        """Configure the hospitals' agents, and run each once: it fine-tunes the base model and uploads its vector."""
        options = self.options
        hospitals = [*images.hospitals]
        settings: dict[str, object] = {"training": {"seed": options.seed, "device": options.device}}
        if options.noise is not None:
            settings["privacy"] = {"min_noise": options.noise}
        for hospital in hospitals:
            manifest = self.deployment.folder / hospital / "manifest.csv"
            write_manifest(manifest, images.hospitals[hospital], folder=options.output)
            self.deployment.write_agent(hospital, manifest.name, settings, ABOUT_SYNTHETIC_IMAGES)
            self.deployment.fix_noise(hospital, options.seed)
        self._connect(hospitals)
        for hospital in hospitals:
            megabytes = self.deployment.vector(hospital).stat().st_size / 1e6
            state = StateFolder(self.deployment.state_folder(hospital))
            self.own_models[hospital] = self._keep(state.own_model(state.read_announcement().sha256), hospital)
            print_detail(
                f"{hospital} fine-tuned the base model, uploaded a {megabytes:.1f} MB data vector and disconnected"
            )

    def wait_for_merge(self, step: StepName, row_name: str) -> None:
        """Wait for the merge that ends a step, and keep its weights for the final table."""
        with spinner(lambda: "the aggregator is merging"):
            update = wait_for_update(self.store.root, lambda update: update.step is not step)
        (model,) = (version for version in View.read(self.store.root).versions if version.name == update.version)
        if step is StepName.RETRAINING and not model.spec.generation:
            print_detail("Skipped: too few hospitals have retrained. Their logs say why")
            return
        self.merged_models[row_name] = self._keep(self.store.weights(model.name), model.name)
        print_detail(f"Model {model.name} ({', '.join(model.hospitals)}) is ready")

    def withdraw(self, leaving: str, remaining: Sequence[str]) -> None:
        """Withdraw a hospital's vector, and let the others connect for the update that this begins."""
        with spinner(lambda: "withdrawing"):
            self.deployment.run([leaving], "withdraw", "--yes")
            wait_for_update(self.store.root, lambda update: update.step is StepName.COLLECTING)
        print_detail(f"Revoked every model that contains {leaving}'s vector")
        self._connect(remaining)
        print_detail(f"Two hospitals trained again, because dropping only {leaving}'s vector would reveal it")

    def retrain(self, hospitals: Sequence[str]) -> None:
        """Let the hospitals fine-tune the merged model, and wait for the merge of their new vectors."""
        self._connect(hospitals)
        print_detail("The hospitals connected again, to fine-tune the merged model")
        self.wait_for_merge(StepName.RETRAINING, "Merged, after retraining")

    def evaluate(self, hospitals: Sequence[str]) -> str:
        """Let the hospitals evaluate the update's last model. Return its name, once it is served."""
        self._connect(hospitals)
        update = wait_for_update(self.store.root, lambda update: not update.is_running)
        if update.outcome is not Outcome.SERVED or update.version is None:
            raise NotReady(update.message, remedy="see the aggregator's log")
        print_detail("The hospitals connected a last time, and evaluated that model on their own images")
        return update.version

    def fetch(self, version: str, hospital: str) -> None:
        """Download the served release with a hospital's certificate."""
        with spinner(lambda: "downloading"):
            self.deployment.run([hospital], "release", "fetch", "--output", str(self.options.output / "release"))
        print_detail(f"{hospital} downloaded {version} and verified its signature")

    def _connect(self, hospitals: Sequence[str]) -> None:
        """Run each agent once: it does the work of the update's current step."""
        with spinner(partial(self.deployment.last_log_line, hospitals)):
            self.deployment.run(hospitals, "agent", "--once")

    def _keep(self, weights: Path, name: str) -> Path:
        """Keep a model's weights for the final table, because a withdrawal deletes the original."""
        copy = self.options.output / "models" / f"{name}.safetensors"
        link_or_copy(weights, copy)
        return copy


def _generate_images(options: DemoOptions) -> DemoImages:
    with spinner(lambda: "generating"):
        return generate_images(
            options.output / "images",
            num_hospitals=options.hospitals,
            images_per_hospital=options.images,
            seed=options.seed,
        )


def _print_introduction(options: DemoOptions, device: torch.device) -> None:
    print_text(f"DataVector demo: {options.hospitals} hospitals and 1 aggregator, as local processes with mutual TLS.")
    if device.type != "cpu":
        print_text(f"The hospitals train on the {list_gpus(device)[0]}.")
    print_text("The images are synthetic skin lesions, divided so that no hospital sees all classes.")


def _print_division(images: DemoImages) -> None:
    parts = {hospital: images.training_images(hospital) for hospital in images.hospitals}
    parts["aggregator"] = list(images.reference)
    parts["test set"] = list(images.test)
    name_width = max(map(len, parts))
    print_detail(Classes(LABELS).describe())
    for name, records in parts.items():
        labels = sorted({record.label for record in records})
        has_all_classes = len(labels) == len(LABELS)
        classes = f"all {len(labels)} classes" if has_all_classes else format_list(labels)
        print_detail(f"{name:<{name_width}}  {len(records):>4} images   {classes}")


def _print_predictions(release: Release, test: Sequence[ImageRecord], critical: str) -> None:
    """Classify a few test images, evenly spaced in the test set."""
    records = [test[(2 * index + 1) * len(test) // (2 * SHOWN_PREDICTIONS)] for index in range(SHOWN_PREDICTIONS)]
    name_width = max(len(record.path.name) for record in records)
    for record in records:
        (result,) = release.classify(record.path)
        print_detail(f"{record.path.name:<{name_width}}  is {record.label}. {summarize(result, critical).title}")


def _find_correctly_classified(release: Release, test: Sequence[ImageRecord]) -> ImageRecord | None:
    for record in test:
        (result,) = release.classify(record.path)
        if result["status"] == "classified" and result["classes"][0]["label"] == record.label:
            return record
    return None


def _print_outputs(output: Path, agent_state: Path, seconds: float) -> None:
    minutes, remainder = divmod(round(seconds), 60)
    print_text(f"\nFinished in {minutes} min {remainder} s.")
    paths = {
        "The model as an ONNX file": output / EXPORT_FILE,
        "Its signed release": output / "release",
        "Model report": output / "release" / "report.html",
        "A hospital's evaluation": agent_state / "evaluation.html",
        "The table as JSON": output / "report.json",
        "The table as a chart": output / "report.png",
    }
    for title, path in paths.items():
        if exists(path):
            print_text(f"  {title:<27}{path}")


def _print_predict_command(output: Path, example: ImageRecord) -> None:
    paths = (output / "certs" / "ca.crt", output / "release", example.path)
    command = shlex.join([*_program(), "predict", "--format", "table", "--ca", *map(_short_path, paths)])
    print_text(f"\nTry the model on a test image that it classifies correctly ({example.label}):\n  {command}")


def _print_web_page_command(output: Path, store: Path) -> None:
    command = shlex.join([*_program(), "serve", _short_path(store), "--ca", _short_path(output / "certs" / "ca.crt")])
    print_text(f"\nSee the coordinator's web page at http://127.0.0.1:8000, while this runs:\n  {command} --web")


def _program() -> list[str]:
    """Return the shortest command that starts this installation, whose environment may not be activated."""
    script = Path(sysconfig.get_path("scripts"), "datavector")
    if not is_file(script):
        return [*python_module("datavector")]
    if shutil.which("datavector") == str(script):
        return ["datavector"]
    return [_short_path(script) if script.parent != Path.cwd() else str(script)]


def _short_path(path: Path) -> str:
    """Return a path relative to the working directory if it lies within it."""
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)
