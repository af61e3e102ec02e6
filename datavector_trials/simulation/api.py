"""`datavector.simulate`: from folders of images to the table, its chart and a release."""

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from agent.evaluation.evaluate import run_release
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.timm_spec import ModelArguments
from datavector.artifacts.training_recipe import Recipe
from datavector.base_creation.create_base import NetworkOptions
from datavector.data.predictions_csv import PREDICTIONS_FILE, write_predictions
from datavector.errors import DataVectorError, UsageError
from datavector.inference.predict import Model
from datavector.inference.standalone_onnx import EXPORT_FILE, export_trusted
from datavector.labels import Classes
from datavector.release.lineage import read_description
from datavector.training.cpu_time import warn_if_slow
from datavector.utils.choices import (
    STORED_FLIPS,
    STORED_PIXEL_TYPES,
    FlipChoice,
    PixelTypeChoice,
    ResizeChoice,
    TaskChoice,
)
from datavector.utils.console import print_line
from datavector.utils.fs import atomic_write, claim_folder, locked, user_path, write_json
from datavector_trials.simulation.experiment import Experiment
from datavector_trials.simulation.inputs import workspace
from datavector_trials.simulation.inputs.partition import Sources, read_partition
from datavector_trials.simulation.options import (
    DEFAULT_ROUNDS,
    FedAvgOptions,
    PolicyOptions,
    RowKind,
    load_agent_settings,
    parse_rows,
)
from datavector_trials.simulation.report.abstentions import count_abstentions
from datavector_trials.simulation.report.chart import draw_chart, draw_curves
from datavector_trials.simulation.report.curves import write_csv
from datavector_trials.simulation.report.notes import forecast_decisions, notes_on_test_set
from datavector_trials.simulation.report.results import SimulationResult
from datavector_trials.simulation.report.verdict import with_verdict
from datavector_trials.simulation.schedule import Schedule
from datavector_trials.simulation.seeds import repetitions, run_repetitions
from datavector_trials.simulation.timeline import ScheduledRun

PathLike = str | os.PathLike[str]


def simulate(
    data: PathLike | Sequence[PathLike],
    *,
    test: PathLike | None = None,
    output: PathLike = "simulation",
    predictions: bool = True,
    hospital_column: str | None = None,
    hospitals: int | None = None,
    dirichlet_alpha: float | None = None,
    reference_images: PathLike | None = None,
    rows: str | Iterable[str] | None = None,
    method: str = "auto",
    generations: int | None = None,
    schedule: str | None = None,
    expect_members: bool = False,
    rounds: int | None = None,
    fedavg_learning_rate: float | None = None,
    policy: str = "simulation",
    seed: int | None = None,
    seeds: int = 1,
    config: PathLike | None = None,
    settings: Mapping[str, Any] | None = None,
    base: PathLike | None = None,
    task: TaskChoice = "multiclass",
    images_per_case: int = 1,
    pixel_type: PixelTypeChoice | None = None,
    resize_mode: ResizeChoice | None = None,
    flip: FlipChoice | None = None,
    architecture: str | None = None,
    weights: PathLike | None = None,
    model_args: ModelArguments | None = None,
    licence: str | None = None,
    name: str | None = None,
    size: int | None = None,
    epochs: int | None = None,
    learning_rate: float | None = None,
    min_steps: int | None = None,
    augmentation: Mapping[str, float] | None = None,
    noise: float | None = None,
    window: tuple[float, float] | None = None,
    percentiles: tuple[float, float] | None = None,
) -> SimulationResult:
    """Simulate a consortium on local images, and compare the merged model with its baselines.

    Progress is printed. The same call resumes after an interruption, and a call with more rows adds them.

    Args:
        data: a folder or manifest for each hospital, or a single one that `hospital_column` or `hospitals` divides.
        test: the common test set. By default the images that `data` marks as test, or else 20% of the patients.
        output: the folder for the results, the training curves, release/, and work/, which is patient data.
        predictions: also write predictions.csv there. It holds patient IDs, file paths and diagnoses. False removes
            that of an earlier call too.
        hospital_column: the manifest's column that names the hospital; by default "hospital".
        hospitals: partition the patients among this many hospitals.
        dirichlet_alpha: the concentration of that partition, by default 0.5; smaller is more unequal.
        reference_images: labelled images for the base model's head. By default a manifest's rows without a hospital.
        rows: of the table, from base, alone, sum, merged, fed3r, fedavg and pooled; by default all but fedavg.
        rounds, fedavg_learning_rate: of FedAvg, by default 10 and the other rows' rate. Either adds the row fedavg.
        method, generations, policy: the MergePolicy's method, `generations.most` and name.
        schedule: each hospital's training time and joining time, such as "north=10m,south=2h@7d". It adds a `timeline`.
        expect_members: in that schedule, the policy lists all hospitals as `expectedMembers`.
        seed: the setting `training.seed`. It also draws the partition and the noise.
        seeds: repeat the trainings with this many seeds, from `seed` on. The figures are their mean, and the intervals
            include their variation. The release, the predictions, the curves and a schedule are those of the first.
        config: an agent's TOML file, whose `data`, `training`, `evaluation` and `privacy` apply to every hospital.
        settings: overrides of that file by dotted name, such as {"training.batch_size": 16}.
        base: a base model's folder. By default one is created, with the remaining arguments.
        task and all that follow: the options of `datavector base create`.
    Raises:
        DataVectorError: with a `message` and a `remedy`. The rows that were finished by then are saved.

    Example:
        >>> result = datavector.simulate(["north", "south"], rows="alone,merged", generations=0)
        20...Z no test images are given, so 20% of the patients are held out
        ...
        >>> [row.model for row in result.rows]
        ['north alone', 'south alone', 'Merged, generation 0']
    """
    options: dict[str, Any] = {
        "architecture": architecture,
        "weights": str(user_path(weights)) if weights and str(weights).startswith("~") else weights,
        "model_args": model_args,
        "licence": licence,
        "name": name,
        "size": size,
        "epochs": epochs,
        "learning_rate": learning_rate,
        "min_steps": min_steps,
        "augmentation": augmentation,
        "noise": noise,
        "window": window,
        "percentiles": percentiles,
        "pixel_type": pixel_type,
        "resize_mode": resize_mode,
        "flip": flip,
    }
    options = {keyword: value for keyword, value in options.items() if value is not None}
    is_multilabel = _choose("task", task, {"multiclass": False, "multilabel": True})
    if base is not None:
        chosen = {"task": is_multilabel, "images_per_case": images_per_case != 1, "reference_images": reference_images}
        _reject_beside_base([*options, *(keyword for keyword, is_chosen in chosen.items() if is_chosen)])
    network = _network_options(options)
    Recipe().with_options(network)  # rejects a value that is out of range, before anything is written
    kinds = parse_rows(rows)
    if not isinstance(seeds, int) or seeds < 1:
        raise UsageError(f"--seeds is {seeds!r}", remedy="give a whole number, 1 or more")
    if expect_members and schedule is None:
        raise UsageError("--expect-members needs --schedule", remedy="give both, or neither")
    fedavg_options = FedAvgOptions(DEFAULT_ROUNDS if rounds is None else rounds, fedavg_learning_rate)
    if rounds or fedavg_learning_rate:
        kinds |= {RowKind.FEDAVG}
    paths = [user_path(data)] if isinstance(data, str | os.PathLike) else [user_path(path) for path in data]
    sources = Sources(paths, _path(test), _path(reference_images), hospital_column, hospitals, dirichlet_alpha)
    policy_options = PolicyOptions(policy, method, generations)
    overrides = {**(settings or {}), **({} if seed is None else {"training.seed": seed})}
    agent = load_agent_settings(_path(config), overrides)
    if agent.training.epochs and network.get("min_steps"):
        raise UsageError("training.epochs would turn --min-steps off", remedy="give only one of them")
    base_model = None if base is None else BaseModelFolder.load(user_path(base))
    if base_model and base_model.is_retired:
        raise UsageError(
            f"{base} is of an older format, on which no hospital trains any more",
            remedy="make its successor with `datavector base upgrade`, and give that as --base",
        )

    classes = base_model.classes if base_model else Classes(is_multilabel=is_multilabel, max_images=images_per_case)
    partition = read_partition(sources, agent.require_data().manifest_options(classes), agent)
    timings = None
    if schedule is not None:
        timings = Schedule.parse(schedule, partition.hospitals, partition.titles, expects_members=expect_members)

    folder = user_path(output)
    with _output_folder(folder):
        work = folder / "work"
        stored_task = {"labels": "multilabel" if is_multilabel else "one", "pictures": images_per_case}
        inputs = {
            "base model": base_model.digest if base_model else {**network, **stored_task},
            "pretrained weights": workspace.weights_digests(network.get("weights")),
            "settings": agent.model_dump(
                mode="json",
                include={"data", "training", "evaluation", "privacy"},
                exclude={"training": {"max_generation"}},  # raising it only adds generations
                exclude_defaults=True,
            ),
            "method": method,
            "policy name": policy,
        }
        workspace.prepare_folder(work, partition, inputs)
        if not predictions:
            (folder / PREDICTIONS_FILE).unlink(missing_ok=True)
        workspace.write_manifests(work, partition)
        base_model = base_model or workspace.create_base_model(work, partition, network, agent.training)
        federation = workspace.load_federation(work, partition, base_model, agent, policy_options)
        notes = [
            *partition.notes,
            *notes_on_test_set(federation),
            *workspace.notes_on_training(federation, generations),
        ]
        experiment = Experiment(federation, fedavg_options, partition.titles)
        others = [*repetitions(experiment, seeds)]
        cost = sum(run.pending_cost(kinds) for run in (experiment, *others))
        cost += experiment.baseline_cost() if timings else 0
        if cost and RowKind.MERGED in kinds and (warning := forecast_decisions(base_model)):
            print_line(warning)
        warn_if_slow("the simulation", cost, base_model, federation.evaluator.device, agent.training.precision)
        try:
            result = experiment.run(kinds)
            if others:
                result = run_repetitions(result, experiment, others, kinds)
            if timings:
                timeline = ScheduledRun(federation, timings).timeline()
                schedule_notes = [f"Schedule: {note}" for note in timeline.notes]
                result = replace(result, timeline=timeline, notes=[*result.notes, *schedule_notes])
            result = _export_release(result, experiment, folder / "release")
            is_ood = _detect_ood(result.release, experiment)
        except Exception:
            with suppress(DataVectorError, OSError):  # such as a full disk; the first error is the one to report
                if (finished := experiment.result(kinds)).rows:
                    _save(finished, notes, folder)
                    if predictions:
                        _save_predictions(experiment, kinds, folder)
                    print_line(f"the finished rows are saved in {folder / 'results.txt'}")
            raise
        if predictions:
            _save_predictions(experiment, kinds, folder, is_ood)
        if is_ood is not None:
            result = replace(result, refusals=count_abstentions(_test_hospitals(experiment), is_ood))
        return _save(with_verdict(result), notes, folder)


@contextmanager
def _output_folder(folder: Path) -> Iterator[None]:
    """Create and claim the output folder, and lock it while the block runs, if its file system has locks."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        claim_folder(folder, "simulation")
    except OSError as error:
        raise UsageError(
            f"{folder} cannot be used for the output ({error.strerror})", remedy="give a writable folder with --output"
        ) from error
    busy = UsageError(f"another simulation runs in {folder}", remedy="give another --output")
    with ExitStack() as stack:
        try:
            stack.enter_context(locked(folder / ".lock", busy))
        except UsageError as error:
            if error is busy:
                raise
            print_line(f"note: {error.message}; run only one simulation at a time in it")
        yield


def _path(path: PathLike | None) -> Path | None:
    return None if path is None else user_path(path)


def _choose[Choice](keyword: str, value: str, choices: Mapping[str, Choice]) -> Choice:
    if value not in choices:
        raise UsageError(f"{keyword} is {value!r}", remedy=f"give one of {', '.join(choices)}")
    return choices[value]


def _reject_beside_base(keywords: Sequence[str]) -> None:
    if keywords:
        flag = f"--{keywords[0].replace('_', '-')}"
        raise UsageError(f"--base excludes {flag}", remedy="leave it out: the base model decides that")


def _network_options(options: Mapping[str, Any]) -> NetworkOptions:
    """Translate the options of `base create` into the words that `base.json` stores."""
    keys = {"pixel_type": "values", "resize_mode": "fit", "flip": "mirror"}
    choices: dict[str, Mapping[str, str]] = {"pixel_type": STORED_PIXEL_TYPES, "flip": STORED_FLIPS}
    network = {
        keys.get(keyword, keyword): _choose(keyword, value, choices[keyword]) if keyword in choices else value
        for keyword, value in options.items()
    }
    return cast(NetworkOptions, network)


def _save(result: SimulationResult, input_notes: Sequence[str], folder: Path) -> SimulationResult:
    """Write the tables and charts, and return the result with the notes on the input."""
    result = replace(result, notes=[*input_notes, *result.notes])
    write_json(folder / "results.json", result.to_dict())
    with atomic_write(folder / "results.txt") as file:
        file.write(f"{result}\n".encode())
    draw_chart(result, folder / "results.png")
    if result.curves:
        write_csv(result.curves, folder / "training.csv")
        draw_curves(result.curves, folder / "training.png")
    else:  # they would be those of an earlier command
        (folder / "training.csv").unlink(missing_ok=True)
        (folder / "training.png").unlink(missing_ok=True)
    return result


def _test_hospitals(experiment: Experiment) -> list[str]:
    """Return the hospital of each test image, as the user wrote its name."""
    return [experiment.titles.get(name, name) for name in experiment.federation.evaluator.samples.hospitals]


def _detect_ood(release: Path | None, experiment: Experiment) -> NDArray[np.bool_] | None:
    """Return on which test images `predict` abstains; None without a release that has a detector."""
    if release is None or not read_description(release).get("hasOodDetector"):
        return None
    evaluator = experiment.federation.evaluator
    _, is_ood, _ = run_release(Model.open(release, None, use_gpu=evaluator.device.type != "cpu"), evaluator.test)
    return is_ood


def _save_predictions(
    experiment: Experiment, kinds: Collection[RowKind], folder: Path, is_ood: NDArray[np.bool_] | None = None
) -> None:
    evaluator = experiment.federation.evaluator
    hospitals = _test_hospitals(experiment)
    logits = {model.model: model.logits for model in experiment.logits(kinds)}
    write_predictions(
        folder / PREDICTIONS_FILE, evaluator.test.records, hospitals, evaluator.base.classes, logits, is_ood
    )
    print_line(f"{folder / PREDICTIONS_FILE} holds patient IDs, file paths and diagnoses: treat it as patient data")


def _export_release(result: SimulationResult, experiment: Experiment, folder: Path) -> SimulationResult:
    generations = sum(row.kind is RowKind.MERGED for row in result.rows)
    if not generations:
        return result
    generation = experiment.generation(generations - 1)
    generation.export(folder, experiment.federation.ood_threshold(generation))
    export_trusted(folder, folder.with_name(EXPORT_FILE), None)
    return replace(result, release=folder)
