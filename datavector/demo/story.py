"""The demo's story: DataVector's main job, from images to released models. `run_demo` tells it from top to bottom.

The aggregation site and the hospitals are processes of their own with real certificates, as they are in real life, but
all run on this machine.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from aggregator.embedded.registry import REGISTRY_FILE, SqliteRegistry
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from datavector.artifacts.base_model import BaseModel
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.backbones.factory import DEFAULT, DEFAULT_TRAINABLE_BLOCKS
from datavector.backbones.pretrained import EFFICIENTNET_LITE0, find_weights
from datavector.data import ImageDataset, ImageRecord
from datavector.data.index.manifest import write_manifest
from datavector.demo import report
from datavector.demo.clock import TRAINING, Clock
from datavector.demo.deployment import LocalDeployment, wait_for_company, wait_for_model
from datavector.demo.options import DemoOptions
from datavector.demo.report import HOSPITAL, MERGED, SITE, Row
from datavector.demo.sources import Source, draw_source
from datavector.errors import BaseModelError
from datavector.evaluation.classification import confusion_matrix
from datavector.merge.apply_vector import write_local_weights
from datavector.pki.authority import init_authority, issue_aggregator, issue_hospital, issue_releases
from datavector.release.onnx_graph import embed, extract_features
from datavector.release.predict import predict
from datavector.training.create_base import create_and_warm_start
from datavector.utils.console import print_line

SHOWN_PREDICTIONS = 3
PURPOSE = "A demonstration on one machine, not for use with patients."
DRAWN = {  # about hospitals' images
    "patients": "nobody: a program made these images",
    "labels": "the same program",
    "devices": "none",
}


def run_demo(options: DemoOptions, given: Source | None) -> None:
    """Runs the demo, and leaves a release, report.json and report.png in the output folder.

    Args:
        options: as `datavector.demo.options.check` has checked them.
        given: the user's images; None draws some.
    """
    output, clock = options.output, Clock(options.output / "sites")
    with clock.stage("images"):
        source = given or draw_source(
            output / "images",
            hospitals=options.hospitals,
            images=options.images,
            seed=options.seed,
            progress=clock.advance,
        )
        hospitals = source.hospitals
        held = f"{len(source.site)} images of the aggregation site" if source.site else "no images at the site"
        print_line(f"images: {len(hospitals)} hospitals, {held}, {len(source.test)} test images")
    count = len(hospitals)
    clock.work = {  # in epochs of one hospital, as measured on two cores
        TRAINING: count * (options.epochs + 2.5), "first model": 1, "withdrawal": 1.5, "visits": count + 1,
        "better model": count + 2, "release": 1.5, "test": count + 1,
    }  # fmt: skip

    # The aggregation site makes the base model, from which all hospitals start, and issues certificates.
    with clock.stage("base model"):
        base = _make_base(options, source)
        certificates = _issue_certificates(output / "certs", list(hospitals))

    sites, models = LocalDeployment(output / "sites", certificates), dict[str, Path]()
    with (
        sites.aggregator(base.path, _policy(options, base)) as folder,
        closing(SqliteRegistry(folder / REGISTRY_FILE)) as registry,
    ):
        store = Store(folder, read_only=True)

        # Each hospital trains on its own images, sends only its data vector, and leaves before the next one starts.
        with clock.stage(TRAINING):
            for hospital in clock.each(hospitals):
                manifest = output / "sites" / hospital / "manifest.csv"
                write_manifest(manifest, hospitals[hospital], folder=output)
                # Training on from the merged model would take each hospital as long again.
                training = {"epochs": options.epochs, "seed": options.seed, "again": False}
                sites.write_agent(hospital, manifest, training, DRAWN if given is None else {})
                taught = sum(record.split != "test" for record in hospitals[hospital])
                print_line(f"{hospital}: trains on its {taught} images, then sends its vector and stops")
                sites.run([hospital], "agent", "--once", "--set", "visits.enabled=false")  # it comes by later

        # The site merges the vectors. No hospital is needed for that, unless one is left without company.
        with clock.stage("first model"):
            first = _join(sites, registry, [*hospitals])
            print_line(
                f"{first.name}: there is a model, {_seconds_to_merge(registry, first):.0f} s after the last vector"
            )
            models["merged at once"] = _copy(store, first, output)

        # A hospital may withdraw its vector at any time. The site then merges as many of the others as do not give it
        # away, and the rest when they have come by.
        leaving, *staying = hospitals
        with clock.stage("withdrawal"):
            if len(staying) > 1:
                sites.run([leaving], "withdraw", "--yes")
                newest, status = wait_for_company(registry, staying)
                rest = (
                    f"{newest.name} of {', '.join(newest.hospitals)} is ready without it" if newest else "none is left"
                )
                print_line(f"{leaving}: withdrew, which ends all models with its vector; {rest}")
                if status.parted:
                    print_line(f"{', '.join(status.parted)}: in no model now, as that would give {leaving} away")
                first = _join(sites, registry, staying)
                models[f"after {leaving} withdrew"] = _copy(store, first, output)
            else:
                staying = [*hospitals]

        # Hospitals that run their agents again try the model on their own patients, and leave sums that improve it.
        with clock.stage("visits"):
            print_line(f"{', '.join(staying)}: come by, and look at the model with their own images")
            sites.run(staying, "agent", "--once")
        with clock.stage("better model"):
            released, left = first, set(store.visits(first.spec.body))  # hospitals with few images leave no sums
            if len(left) > 1:
                released = wait_for_model(
                    registry, lambda version: {each.hospital for each in version.spec.visits} == left
                )
                print_line(f"{released.name}: the next one, with what {len(left)} hospitals left")
                models["after hospitals came by"] = _copy(store, released, output)
                sites.run(staying, "agent", "--once")
                print_line(f"{released.name}: they have tried it, too, so its report says what it misses")

        # Clients get no model without alarms in place of one with them. The trials give it the thresholds for alarms.
        with clock.stage("release"):
            wait_for_model(registry, lambda version: version.name == released.name and version.is_served)
            reader = staying[-1]
            sites.run([reader], "release", "fetch", "--output", str(output / "release"))
            print_line(f"{reader}: fetched and verified the release")
            _show_predictions(output / "release", source.test, certificates / "ca.crt")

        with clock.stage("test"):
            rows = _compare(output, base, source, models)
    report.show(rows, clock.seconds, output)
    print_line(f"release: {output / 'release'}; table: {output / 'report.json'}; picture: {output / 'report.png'}")
    print_line(
        f"is it better for the patients of {reader}? See {output / 'sites' / reader / 'state' / 'evaluation.html'}"
    )
    use = ["datavector", "predict", "--ca", certificates / "ca.crt", output / "release", source.test[0].path]
    print_line(f"use it: {shlex.join(map(str, use))}")


def _join(sites: LocalDeployment, registry: SqliteRegistry, hospitals: Sequence[str]) -> ModelVersion:
    """The model that all these hospitals are in. If one has no company, hospitals come by and train once more."""
    while True:
        newest, status = wait_for_company(registry, hospitals)
        if newest and {*newest.hospitals} >= {*hospitals}:
            return newest
        others = [name for name in hospitals if name not in (*status.parted, *status.alone)]
        teaching = [*status.parted, *others][:2] if status.parted else others[:1]
        print_line(f"{', '.join(teaching)}: come by, and train once more, so that nobody is in a model alone")
        sites.run(teaching, "agent", "--once", "--set", "training.again=true")


def _make_base(options: DemoOptions, source: Source) -> BaseModel:
    """The base model: a pretrained network, taught with the site's images if it has any."""
    folder, images = options.output, None
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "classes.txt").write_text("".join(f"{label}\n" for label in source.classes), encoding="utf-8")
    if source.site:
        images = folder / "site.csv"
        write_manifest(images, source.site, folder=folder)
    architecture = options.architecture or _best_architecture()
    blocks = DEFAULT_TRAINABLE_BLOCKS if architecture in DINOV2_CONFIGS else None
    if blocks:
        print_line(
            f"to finish in minutes, hospitals train only the last {blocks} blocks; the default is full fine-tuning"
        )
    return create_and_warm_start(
        folder / "base",
        architecture=architecture,
        blocks=blocks,
        classes=folder / "classes.txt",
        images=images,
        seed=options.seed,
        epochs=options.epochs,
        values=options.values,
        percentiles=(1, 99) if options.values == "measured" else None,
        mirror="none" if options.data else "both",  # a mirrored drawing still shows the same kind of lesion
    )


def _best_architecture() -> str:
    """The usual architecture. Without a way to huggingface.co, it is one whose weights come with a package."""
    try:
        find_weights(DEFAULT, None)
    except BaseModelError as error:
        print_line(
            f"{error.message}; so the demo takes {EFFICIENTNET_LITE0}, which needs no download and recognises less"
        )
        return EFFICIENTNET_LITE0
    return DEFAULT


def _issue_certificates(folder: Path, hospitals: list[str]) -> Path:
    init_authority(folder)
    issue_aggregator(folder, server_names=["localhost", "127.0.0.1"])
    issue_releases(folder)
    for hospital in hospitals:
        issue_hospital(folder, hospital)
    print_line(f"certificates: an authority, an aggregator, {', '.join(hospitals)} in {folder}")
    return folder


def _policy(options: DemoOptions, base: BaseModel) -> dict[str, object]:
    about = {"purpose": PURPOSE}
    if options.data is None:
        drawn = f"{PURPOSE} A program drew these images, and no patient is behind them."
        about = {"purpose": drawn, "critical": "melanoma", "site": "nobody's: the same program made them"}
    return {
        "apiVersion": "datavector.dev/v1alpha1",
        "kind": "MergePolicy",
        "metadata": {"name": "demo"},
        "spec": {
            "baseModelRef": base.name,
            "about": about,
            "method": {"name": options.method},
            "trigger": {"minHospitals": 2, "quietPeriodSeconds": 1, "maxWaitSeconds": 60},
        },
    }


def _seconds_to_merge(registry: SqliteRegistry, version: ModelVersion) -> float:
    """The time from the arrival of a version's last vector until the version was ready."""
    last = max(vector.arrived_at for vector in registry.vectors() if vector.name in version.vector_names)
    assert version.status.ready_at  # noqa: S101  `wait_for_model` has waited for it
    return (version.status.ready_at - last).total_seconds()


def _copy(store: Store, version: ModelVersion, output: Path) -> Path:
    """Copies a version's weights, because the site deletes them after a withdrawal."""
    (output / "models").mkdir(exist_ok=True)
    return Path(shutil.copy(store.weights(version.name), output / "models" / f"{version.name}.safetensors"))


def _show_predictions(release: Path, test: Sequence[ImageRecord], ca: Path) -> None:
    chosen = [test[index * len(test) // SHOWN_PREDICTIONS] for index in range(SHOWN_PREDICTIONS)]
    for record, result in zip(chosen, predict(release, [record.path for record in chosen], ca), strict=True):
        answer = result["error"] if "error" in result else f"{result['label']}, score {result['probability']:.2f}"
        strange = ", though the image is unlike all that the site knows" if result.get("unfamiliar") else ""
        print_line(f"predict {record.path.name}: {answer}{strange}; the label is {record.label}")


def _compare(output: Path, base: BaseModel, source: Source, merged: dict[str, Path]) -> list[Row]:
    """Tests every model on the same images. In real life no site has the weights of all of them."""
    test = ImageDataset(source.test, base.classes).decode(base.input)
    seen, labels = embed(base, test.images.permute(0, 2, 3, 1).numpy()), test.labels.numpy()

    def row(kind: str, label: str, weights: Path) -> Row:
        with base.open_weights(weights) as file:
            weight, bias = (file.read(f"{base.head}.{name}") for name in ("weight", "bias"))
        answers = (extract_features(base, weights, seen) @ weight.T + bias).argmax(axis=1)
        return Row(kind, label, confusion_matrix(labels, answers, len(base.classes)))

    rows = [row(SITE, "the site's images alone", base.path / "base.safetensors")] if source.site else []
    for hospital in source.hospitals:
        own = output / "sites" / hospital / "own.safetensors"
        write_local_weights(own, base, output / "sites" / hospital / "state" / "vector.safetensors")
        rows.append(row(HOSPITAL, f"{hospital} alone", own))
    return [*rows, *(row(MERGED, label, weights) for label, weights in merged.items())]
