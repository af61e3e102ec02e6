"""Warm-starting a base model on the aggregator's reference images."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, DISTRIBUTED_FILES, REFERENCE_FILE, BaseModelFolder
from datavector.artifacts.reference_images import MAX_REFERENCE_SAMPLES, ReferenceImages, load_reference, save_reference
from datavector.backbones.factory import build_model, export_tensors
from datavector.base_creation import create_and_warm_start
from datavector.base_creation.warm_start import read_labelled_split, to_reference_set, warm_start_base
from datavector.data import ManifestOptions
from datavector.errors import BaseModelError, DataError, UsageError
from datavector.training.inference import run_inference
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.datavector.training.samples import CLASSES, SIZE, noisy_colours, reference_set


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Ten images of each class, in a folder."""
    folder = tmp_path_factory.mktemp("images")
    synthetic = noisy_colours(30, 5)
    for number, (pixels, record) in enumerate(zip(synthetic.images, synthetic.records, strict=True)):
        (folder / record.label).mkdir(exist_ok=True)
        Image.fromarray(pixels.permute(1, 2, 0).numpy()).save(folder / record.label / f"{number}.png")
    return folder


def read_reference_set(source: Path, base: BaseModelFolder) -> ReferenceImages:
    return to_reference_set(read_labelled_split(source, ManifestOptions(classes=CLASSES), base.input))


@pytest.fixture(scope="module")
def warm_base(base: BaseModelFolder, images: Path, tmp_path_factory: pytest.TempPathFactory) -> BaseModelFolder:
    reference = read_reference_set(images, base)
    return warm_start_base(base, reference, tmp_path_factory.mktemp("warm"))


def test_warm_started_base_records_image_counts_and_held_out_accuracy(warm_base, base):
    reference = load_reference(warm_base)
    held_out = reference.images[reference.held_out]
    labels = reference.labels[reference.held_out]
    outputs = run_inference(build_model(warm_base), warm_base, torch.from_numpy(held_out).permute(0, 3, 1, 2))
    assert warm_base.reference_summary == {
        "images": dict.fromkeys(CLASSES, 8),
        "held_out": {
            "images": 6,
            "accuracy": pytest.approx((outputs.logits.argmax(1).numpy() == labels).mean()),
            "balanced_accuracy": pytest.approx((outputs.logits.argmax(1).numpy() == labels).mean()),
        },
    }
    assert warm_base.digest != base.digest


def test_reference_images_are_stored_with_mode_0600_and_not_distributed(warm_base, images):
    reference = load_reference(warm_base)
    np.testing.assert_equal(vars(reference), vars(read_reference_set(images, warm_base)))
    assert (warm_base.path / REFERENCE_FILE).stat().st_mode & 0o777 == 0o600
    assert REFERENCE_FILE not in DISTRIBUTED_FILES  # hospitals can fetch only these
    assert sorted(path.name for path in warm_base.path.iterdir()) == sorted((*DISTRIBUTED_FILES, REFERENCE_FILE))


def test_warm_start_changes_only_the_head_and_never_sees_held_out_images(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    base = small_base(tmp_path / "initial", CLASSES)
    reference = reference_set(noisy_colours(30, 5, base.input.size))
    other = replace(reference, images=np.where(reference.held_out[:, None, None, None], 0, reference.images))
    first, second = warm_start_base(base, reference, tmp_path / "1"), warm_start_base(base, other, tmp_path / "2")
    assert (first.path / BASE_WEIGHTS_FILE).read_bytes() == (second.path / BASE_WEIGHTS_FILE).read_bytes()
    assert first.reference_summary["held_out"]["balanced_accuracy"] > 0.7
    before, after = export_tensors(build_model(base)), export_tensors(build_model(first))
    assert {name for name in before if not np.array_equal(before[name], after[name])} == {*base.head_tensors}


def test_reference_set_knows_which_samples_are_of_one_patient(base, images, tmp_path):
    rows = [f"{file},{file.parent.name},P{int(file.stem) % 15}" for file in sorted(images.rglob("*.png"))]
    (tmp_path / "rows.csv").write_text("\n".join(["file,label,patient", *rows]))
    for source, patients in ((tmp_path / "rows.csv", 15), (images, 30)):
        assert len({*read_reference_set(source, base).patients}) == patients


def test_warm_start_holds_out_the_test_split(create_warm_base, images, tmp_path):
    copy_images(images, tmp_path / "given" / "train", dark=10, red=10)
    copy_images(images, tmp_path / "given" / "test", dark=3, red=3)
    for path in (tmp_path / "given" / "test").rglob("*.png"):  # copies of training images would be left out
        Image.open(path).rotate(90).save(path)
    summary = create_warm_base(images=tmp_path / "given").reference_summary
    assert summary["images"] == {"dark": 16, "red": 16}
    assert summary["held_out"]["images"] == 8 + 12


def test_missing_or_corrupted_reference_file_raises_only_for_warm_started_base(warm_base, base, tmp_path):
    assert load_reference(base) is None
    without_reference = BaseModelFolder.load(
        shutil.copytree(warm_base.path, tmp_path / "bare", ignore=shutil.ignore_patterns(REFERENCE_FILE))
    )
    with pytest.raises(BaseModelError, match="import the base model again"):
        load_reference(without_reference)
    (without_reference.path / REFERENCE_FILE).write_bytes((warm_base.path / REFERENCE_FILE).read_bytes()[:-100])
    with pytest.raises(BaseModelError, match=f"{REFERENCE_FILE} cannot be read"):
        load_reference(without_reference)


def test_reference_set_is_subsampled_to_max_samples(warm_base, tmp_path):
    num_images = MAX_REFERENCE_SAMPLES + 500
    labels = np.arange(num_images)
    held_out = np.arange(num_images) % 5 == 0
    (tmp_path / "base").mkdir()
    save_reference(tmp_path / "base", ReferenceImages(np.zeros((num_images, 1, 1, 3), np.uint8), labels, held_out))
    with np.load(tmp_path / "base" / REFERENCE_FILE) as saved:
        assert len(np.unique(saved["labels"])) == MAX_REFERENCE_SAMPLES
        np.testing.assert_array_equal(saved["held_out"], saved["labels"] % 5 == 0)


def test_reference_subsampling_keeps_all_images_of_rare_class(tmp_path):
    num_images = 20 * MAX_REFERENCE_SAMPLES
    labels = (np.arange(num_images) < 20).astype(np.int64)
    held_out = np.arange(num_images) % 2 == 0
    (tmp_path / "base").mkdir()
    save_reference(tmp_path / "base", ReferenceImages(np.zeros((num_images, 1, 1, 3), np.uint8), labels, held_out))
    with np.load(tmp_path / "base" / REFERENCE_FILE) as saved:
        assert len(saved["labels"]) == MAX_REFERENCE_SAMPLES
        assert saved["labels"].sum() == 20


# --- datavector base create --images


@pytest.fixture
def create_warm_base(images, tmp_path, monkeypatch):
    """`datavector base create --images`, without the slow ONNX export."""
    monkeypatch.setattr(create_and_warm_start, "write_graph", lambda *_, **__: None)

    def make(output: str = "base", **changes: object) -> BaseModelFolder:
        inputs = {"images": images, "classes": None, "weights": "random", "name": None, "size": SIZE, "seed": 0}
        options = {"architecture": "mobilenet_v3_small", "opset": 20}
        return create_and_warm_start.create_and_warm_start(tmp_path / output, **{**inputs, **options, **changes})  # type: ignore[arg-type]

    return make


def copy_images(images: Path, folder: Path, **counts: int) -> Path:
    """Copy `count` images into each class folder, each under two names."""
    for source, (label, count) in zip(CLASSES, counts.items(), strict=False):
        (folder / label).mkdir(parents=True)
        for path in sorted((images / source).iterdir())[:count]:
            shutil.copy(path, folder / label)
            shutil.copy(path, folder / label / f"again-{path.name}")
    return folder


@pytest.mark.parametrize(
    ("counts", "classes", "error", "expected_message"),
    [
        ({"dark": 4, "red": 5}, None, DataError, "has 18 images; give 20 or more, or none"),
        ({"dark": 10}, None, DataError, "all 20 training images have the label 'dark'"),
        ({"dark": 10, "blue": 10}, "dark\nred\n", DataError, "no class 'blue'"),
    ],
    ids=["too few", "one class", "unknown class"],
)
def test_unusable_warm_start_images_raise_and_leave_no_output(
    create_warm_base, images, tmp_path, counts, classes, error, expected_message
):
    image_folder = copy_images(images, tmp_path / "given", **counts)
    classes_file = tmp_path / "classes.txt"
    classes_file.write_text(classes or "")
    with pytest.raises(error, match=expected_message):
        create_warm_base(images=image_folder, classes=classes_file if classes else None)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["classes.txt", "given"]


def test_base_create_requires_images_or_classes(create_warm_base, tmp_path):
    with pytest.raises(UsageError, match="give --images with labelled images, or --classes with a file"):
        create_warm_base(images=None)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("description", ['{"format": "datavector-base/1"}', "damaged"])
def test_base_create_does_not_overwrite_older_or_corrupted_base(tmp_path, description):
    (tmp_path / "base.json").write_text(description)
    with pytest.raises(UsageError, match="holds an older base model, or a damaged one; give another folder"):
        create_and_warm_start.create_and_warm_start(tmp_path, architecture="efficientnet_lite0")


def test_reference_set_that_fails_the_check_is_refused(base, images, tmp_path):
    copy = shutil.copytree(images, tmp_path / "images")
    shutil.copy(min((copy / CLASSES[0]).iterdir()), copy / CLASSES[1] / "copy.png")
    with pytest.raises(DataError, match="1 image has two labels"):
        read_reference_set(copy, base)


def test_reference_patient_who_trains_and_is_held_out_is_refused(base, images, tmp_path):
    rows = [f"{file},{file.parent.name},P{file.stem}," for file in sorted(images.rglob("*.png"))]
    rows[:2] = (f"{row.rsplit(',', 2)[0]},torn,{split}" for row, split in zip(rows, ("train", "val"), strict=False))
    (tmp_path / "rows.csv").write_text("\n".join(["file,label,patient,split", *rows]))
    with pytest.raises(DataError, match="1 patient has images in both"):
        read_reference_set(tmp_path / "rows.csv", base)
