"""Every benchmark runs to its table, with a tiny network and few images."""

import csv
import sys
from functools import partial
from importlib import import_module
from pathlib import Path

import pytest

import bench
from bench.recorded import RESULTS
from datavector import simulate
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.base_creation.create_and_warm_start import create_and_warm_start
from datavector.base_creation.pretrained import DEFAULT_REPOSITORIES
from tests.datavector.training.dinov2 import TINY_SHAPE
from tests.files.graph_cache import write_graph_cached
from tests.files.lesions import synthesise

SIMULATED = "{data}/referenced {data}/referenced/out"
RECORDED = "{data}/recorded/skin-sites --recipe 126px-12-epochs-0.22.0"
RANDOM_BASE = partial(create_and_warm_start, weights="random")
# By benchmark: its arguments, the constants to reduce, and parts of its tables.
SMALLEST = {
    "accuracy": (RECORDED, {}, "minus each row"),
    "speed.archive": ("--images 40 --tasks evaluate", {}, "Peak anonymous memory"),
    "privacy.averaging": (
        "{data}/knee --updates 1",
        {"EPOCHS": 1, "create_and_warm_start": RANDOM_BASE},
        "Best combination",
    ),
    "models.case_training": ("cost 2", {}, "MiB"),
    "chart": ("{data}/chart.svg {data}/recorded/knee --recipe 70px-12-epochs", {}, "Merging: "),
    "speed.catalogue": ("--images 40 --exports 1", {}, "after 1 exports"),
    "speed.consent": ("--images 40", {}, "One objection"),
    "speed.cpu": ("", {"STEPS": 4}, "Ratio"),
    "speed.gpu": (
        "--no-tests --weights random --output {data}/gpu.txt",
        {
            "gpu_training.ARCHITECTURES": {"Tiny": "dinov2_small"},
            "gpu_training.SIZE": 42,
            "gpu_inference.SIZE": 42,
            "gpu_inference.FILE_SIZES": [60],
            "gpu_inference.SECONDS": 0.1,
        },
        "Plain PyTorch loop",
        "`serve` with 32",
    ),
    "safeguards.guards": (SIMULATED, {}, "Forged vectors", "Negated"),
    "safeguards.merge_methods": (f"{SIMULATED} --methods sum", {}, "With noise"),
    "models.heatmaps": ("{release} --images 2", {}, "Random weights"),
    "privacy.histograms": (RECORDED, {"DRAWS": 2}, "AUROC error"),
    "models.intervals": (f"{RECORDED} --draws 2", {}, "Coverage"),
    "speed.job": (f"{SIMULATED} --hospitals 3", {}, "Peak memory"),
    "speed.merge": (
        "",
        {"VIT_WIDTH": 8, "VIT_DEPTH": 1, "REPEATS": 1, "_install_mergekit": str, "method_names": lambda: ["mean"]},
        "ties",
    ),
    "safeguards.near_copies": ("{data}/knee", {"MAX_IMAGES": 40}, "knee"),
    "speed.network": ("", {"NETWORKS": {"small": ("resnet18", 32)}}, "On the CPU"),
    "safeguards.ood": (
        SIMULATED + " --foreign {data}/knee",
        {"REFERENCE_IMAGES": [20], "NEED_IMAGES": 20, "DRAWS": 1},
        "20 images of one",
    ),
    "safeguards.ood_margin": ("{release}/../base {data}/knee {data}/knee", {"FITTED_IMAGES": [50]}, "knee, 50"),
    "models.personalised": (
        "{data}/referenced/out --foreign {data}/knee",
        {},
        "Elsewhere",
        "Decisions",
        "knee accepted",
    ),
    "speed.operator": ("20", {"POLICIES": 4, "LATE_VECTORS": 1, "REST_SECONDS": 1, "IDLE_SECONDS": 1}, "requests each"),
    "privacy.attacks": (f"{SIMULATED} north", {"MEMBERS": 20, "NON_MEMBERS": 20, "TOP_UPS": 1}, "top-ups", "Control"),
    "recorded": (f"{RECORDED} --chart {{data}}/chart.png", {}, "Verdict"),
    "safeguards.positive_share": (f"{RECORDED} --draws 1", {}, "False alarms"),
    "safeguards.result_screening": (f"{RECORDED} --draws 1", {}, "Honest left out"),
    "models.routes": ("{release} {data}/knee", {}, "Windowed twice"),
    "speed.runtimes": ("{release} {image}", {"SIZES": [(60, 40)]}, "largest difference"),
    "safeguards.screening": (f"{SIMULATED} --draws 1", {"REFERENCE_IMAGES": [20]}, "Honest quarantined"),
    "speed.serving": ("{release} {image}", {"ROUNDS": 1, "CLIENT_COUNTS": [1]}, "gRPC"),
    "models.studies": ("{data}/studies --studies 1", {}, "diagnoses.csv"),
    "models.timm_families": ("test_vit", {}, "test_vit"),
    "speed.upload": ("", {"OUTAGE_SECONDS": 0.1, "REPEATS": 1}, "refused"),
}


def write_recorded_manifest(folder, labels, hospitals):
    """List a data set's recorded test images, with invented labels and hospitals."""
    _, *recorded = csv.reader(next(RESULTS.glob(f"{folder.name}/*/*.csv")).read_text().splitlines())
    rows = [
        f"{image},{labels[index % 2]},test,{index},{hospitals[index // 2 % len(hospitals)]}"
        for index, (image, *_) in enumerate(recorded)
    ]
    folder.mkdir(parents=True)
    (folder / "manifest.csv").write_text("\n".join(["file,label,split,patient,hospital", *rows]))


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("data")
    synthesise(folder / "knee", hospitals=2, images=400, test_images=50, size=42)
    manifest = synthesise(folder / "referenced", hospitals=3, images=150, test_images=100, size=42)
    manifest.write_text(manifest.read_text().replace(",train,east,", ",train,,"))  # the reference set
    write_recorded_manifest(folder / "recorded/knee", ("kl0", "kl1"), ["north"])
    write_recorded_manifest(folder / "recorded/skin-sites", ("mel", "nv"), ["rosendahl", "vidir-modern"])
    return folder


def test_every_benchmark_has_a_smallest_run():
    root = Path(bench.__file__).parent
    files = [path.relative_to(root) for path in root.rglob("[a-z]*.py") if "\ndef main(" in path.read_text()]
    programs = {".".join(file.with_suffix("").parts) for file in files}
    assert programs == SMALLEST.keys() | {"models.recorded_personalised", "record"}  # see test_recorded.py


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.kubernetes] * (name == "speed.operator")) for name in SMALLEST]
)
def test_benchmark_prints_its_table(name, data, tiny_release, monkeypatch, capsys, request):
    if name == "speed.operator":
        request.getfixturevalue("programs")
    if name == "speed.runtimes":
        pytest.importorskip("openvino")
    arguments, constants, *expected = SMALLEST[name]
    module = import_module(f"bench.{name}")
    for constant, value in constants.items():
        monkeypatch.setattr(f"{module.__name__}.{constant}", value)
    monkeypatch.setitem(DINOV2_CONFIGS, "dinov2_small", TINY_SHAPE)
    monkeypatch.setattr("datavector.base_creation.create_and_warm_start.write_graph", write_graph_cached)
    monkeypatch.delitem(DEFAULT_REPOSITORIES, "dinov2_small")
    if SIMULATED.split()[1] in arguments:  # later calls only resume it
        simulate(
            data / "referenced/manifest.csv",
            output=data / "referenced/out",
            rows="merged",
            weights="random",
            size=42,
            epochs=1,
        )
    arguments = arguments.format(data=data, release=tiny_release, image=min(data.rglob("*.jpg")))
    monkeypatch.setattr(sys, "argv", [name, *arguments.split()])
    module.main()
    printed = capsys.readouterr().out
    if name == "chart":
        printed = (data / "chart.svg").read_text()
    assert [part for part in expected if part not in printed] == []
