"""`datavector check` end to end: its output, its manifest and its HTML page."""

import csv
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from typer.testing import CliRunner

from agent.data.dataset_check import run_check
from agent.settings import Data
from datavector.artifacts.base_model import save_base
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.backbones.factory import DEFAULT
from datavector.base_creation.create_base import create_base
from datavector.commands.main import command_line
from datavector.data import CheckResult
from datavector.data.io.dicom import read_dicom_info
from datavector.errors import UsageError
from datavector.labels import UNNAMED_CLASSES, Classes, multilabel_classes
from datavector.training.settings import TrainSettings
from datavector.utils.names import display_name
from tests.agent.data.checking import check_images
from tests.datavector.release.browser import CHROMIUM, browser
from tests.datavector.training.dinov2 import TINY_SHAPE
from tests.datavector.training.samples import CLASSES, colour_base
from tests.files.dicom import write_dicom
from tests.integration.conftest import draw_images


@pytest.fixture(autouse=True)
def tiny_default_network(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a base model, the check times the default network. The tests of the guides do so at its real size."""
    monkeypatch.setitem(DINOV2_CONFIGS, DEFAULT, TINY_SHAPE)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Three classes with 8 patients each, and one image per patient."""
    rng = np.random.default_rng(0)
    for label in CLASSES:
        for patient in range(8):
            path = tmp_path / "images" / label / f"Doe, {label} {patient}" / "scan.png"
            path.parent.mkdir(parents=True)
            Image.fromarray(rng.integers(0, 255, (32, 40, 3), dtype=np.uint8)).save(path)
    return tmp_path / "images"


def severity_by_kind(result: CheckResult) -> dict[str, str]:
    return {remark.kind: remark.severity for remark in result.remarks}


def test_valid_dataset_passes_and_training_cost_is_estimated(folder, tmp_path, capsys):
    base = colour_base(tmp_path / "base")
    training = TrainSettings(epochs=3, device="cpu")
    result = run_check(Data(path=folder, validation=0.3), training, classes=None, base=base.path, page=None)
    first, *_, costs, last = capsys.readouterr().out.splitlines()
    assert first == "24 images of 24 patients, 3 classes (18 train, 6 val)"
    assert re.fullmatch(
        r"training here takes about \d+ (s|min) for 3 passes of mobilenet_v3_small at 32 pixels \(a few steps were "
        r"measured\), \d+\.\d GiB of memory and 0\.\d GiB of disk",
        costs,
    )
    assert last == result.verdict == "passed with warnings"
    assert severity_by_kind(result) == {"few held out": "warning"}


def test_16_bit_images_pass_only_with_intensity_options(tmp_path, capsys):
    rng = np.random.default_rng(0)
    for number in range(50):
        path = tmp_path / CLASSES[number % 2] / f"{number}" / "ct.png"
        path.parent.mkdir(parents=True)
        Image.fromarray(rng.integers(0, 4000, (32, 32), dtype=np.uint16)).save(path)
    data = Data(path=tmp_path)
    training = TrainSettings(batch_size=2, device="cpu")
    assert run_check(data, training).verdict == "failed"
    assert "--pixel-type raw --percentiles 1 99" in capsys.readouterr().out
    assert run_check(data, training, values="measured", percentiles=(1, 99)).verdict == "passed"
    assert "training here takes" in capsys.readouterr().out


def test_all_problems_are_reported_at_once_without_patient_names(folder):
    duplicated = folder / "red" / "Doe, red 1" / "scan.png"
    shutil.copy(duplicated, folder / "bright" / "copy.png")
    for number in range(3):
        (folder / "red" / f"{number}.jpg").write_bytes(b"no image")
    (folder / "green").mkdir()
    Image.new("RGB", (20, 20), "green").save(folder / "green" / "1.png")
    (folder / "red" / "notes.docx").touch()
    result = check_images(folder)
    assert severity_by_kind(result).items() >= {
        "classes": "fault", "unreadable": "fault", "two labels": "fault", "copies": "warning", "constant": "warning",
        "passed over": "note",
    }.items()  # fmt: skip
    assert result.verdict == "failed"
    text = " ".join(map(str, result.remarks))
    assert display_name(duplicated) in text
    assert "Doe" not in text


def test_manifest_marks_every_flagged_image_and_can_be_edited_and_rechecked(folder, tmp_path, capsys):
    for number in range(5):
        shutil.copy(folder / "red" / "Doe, red 1" / "scan.png", folder / "bright" / f"{number}.png")
    training = TrainSettings(device="cpu")
    manifest = tmp_path / "images.csv"
    assert run_check(Data(path=folder, validation=0.3), training, table=manifest).verdict == "failed"
    lines = manifest.read_text().splitlines(keepends=True)
    assert len(lines) == 1 + 24 + 5
    assert sum("two labels 1; copies 1" in line for line in lines) == 6
    manifest.write_text("".join(line for line in lines if "/bright/" not in line or "Doe" in line))
    assert check_images(manifest).verdict != "failed"


def test_unlabelled_pacs_export_yields_manifest_with_patient_ids(tmp_path):
    image = tmp_path / "export/PT000000/ST000000/IM000000"
    manifest = tmp_path / "images.csv"
    image.parent.mkdir(parents=True)
    write_dicom(image, np.zeros((4, 4), np.uint8), PatientID="17", StudyDate="20260102")
    (tmp_path / "export/DICOMDIR").touch()
    (tmp_path / "export/README").touch()
    run_check(Data(path=tmp_path / "export", validation=0.3), TrainSettings(), table=manifest)
    (line,) = read_manifest(manifest)
    patient = read_dicom_info(image).patient
    assert line == {"file": str(image), "image": display_name(image), "patient": patient, "header_patient": patient}


def read_manifest(path: Path) -> list[dict[str, str]]:
    """Return the rows of a CSV manifest, without their empty cells."""
    with path.open(encoding="utf-8-sig", newline="") as file:
        return [{name: value for name, value in line.items() if value} for line in csv.DictReader(file)]


def test_manifest_has_one_row_per_frame_and_reads_back(tmp_path):
    rng = np.random.default_rng(0)
    for n in range(12):
        tags = {"PatientID": f"Doe {n}", "StudyInstanceUID": f"1.{n}", "SeriesDescription": "=Thorax 5 mm"}
        pixels = rng.integers(0, 255, (3, 32, 32), dtype=np.uint8)
        write_dicom(tmp_path / "images" / CLASSES[n % 2] / f"{n}.dcm", pixels, **tags, InstanceNumber=n + 7)
    first, second = (Image.fromarray(rng.integers(0, 255, (32, 32), dtype=np.uint8)) for _ in range(2))
    first.save(tmp_path / "images" / CLASSES[0] / "scan.tif", save_all=True, append_images=[second])
    manifest = tmp_path / "images.csv"
    assert run_check(Data(path=tmp_path / "images"), TrainSettings(device="cpu"), table=manifest).verdict == "failed"
    lines = read_manifest(manifest)
    assert len(lines) == 12 * 3 + 2
    clip = tmp_path / "images" / CLASSES[0] / "0.dcm"
    line = next(line for line in lines if line["file"] == str(clip))
    assert (line["frame"], line["series"], line["slice"], line["image"]) == (
        "1",
        " =Thorax 5 mm",
        "7",
        display_name(clip),
    )
    assert line["header_patient"] == line["patient"] == read_dicom_info(clip).patient
    assert [line["frame"] for line in lines if line["file"].endswith("scan.tif")] == ["1", "2"]
    rechecked = check_images(manifest)
    assert rechecked.verdict != "failed"
    assert len(rechecked.records) == len(lines)


def test_existing_or_non_csv_manifest_path_is_rejected(folder, tmp_path):
    existing = tmp_path / "clinic.csv"
    existing.write_text("PatientID,diagnosis\n7,melanoma\n")
    with pytest.raises(UsageError, match=r"clinic\.csv already exists with other content"):
        run_check(Data(path=folder), TrainSettings(), table=existing)
    assert existing.read_text().endswith("7,melanoma\n")
    with pytest.raises(UsageError, match=r"images.xlsx has another extension; call it images.csv"):
        run_check(Data(path=folder), TrainSettings(), table=tmp_path / "images.xlsx")


def test_missing_data_folder_is_a_single_fault(tmp_path):
    result = check_images(tmp_path / "absent")
    assert (result.verdict, severity_by_kind(result), result.summary) == ("failed", {"data": "fault"}, None)


def test_dicom_patients_and_studies_are_counted_and_mixed_formats_are_flagged(tmp_path):
    rng = np.random.default_rng(0)
    for number in range(12):
        path = tmp_path / CLASSES[number % 2] / f"{number}.dcm"
        tags = {
            "PatientID": f"Doe{number // 4}",
            "StudyInstanceUID": f"1.{number // 2}",
            "SeriesInstanceUID": f"2.{number}",
        }
        write_dicom(path, rng.integers(0, 255, (40, 40), dtype=np.uint8), **tags)
    assert "mixed files" not in severity_by_kind(check_images(tmp_path))
    Image.fromarray(rng.integers(0, 255, (8, 8), dtype=np.uint8)).save(tmp_path / CLASSES[0] / "preview.jpg")
    texts = {remark.kind: remark.text for remark in check_images(tmp_path).remarks}
    assert texts["DICOM"] == "12 DICOM files of 3 patients, 6 studies and 12 series."
    assert texts["mixed files"].startswith("12 DICOM files and 1 other image are mixed")


def test_labels_are_html_escaped_in_page(folder, tmp_path):
    page = tmp_path / "check.html"
    markup = "<img src=x onerror=alert(1)>"
    (folder / "red").rename(folder / markup)
    run_check(Data(path=folder), TrainSettings(), page=page)
    assert "&lt;img src=x" in page.read_text()
    assert markup not in page.read_text()


@pytest.mark.skipif(CHROMIUM is None, reason="needs Debian's package chromium")
def test_page_shows_preprocessed_images_and_makes_no_network_requests(folder, tmp_path):
    (folder / "red" / "Doe, red 1" / "scan.png").write_bytes(b"no image")
    shutil.copytree(folder / "red" / "Doe, red 2", folder / "dark" / "copy")
    page = tmp_path / "check.html"
    classes = tmp_path / "classes.txt"
    classes.write_text("\n".join(CLASSES))
    run_check(Data(path=folder, max_corrupt=0.01), TrainSettings(), classes=classes, base=None, page=page)
    assert page.stat().st_mode & 0o777 == 0o600
    with browser(tmp_path / "profile") as chromium:
        chromium.open(page, width=1280)
        assert chromium.complaints() == []
        assert [request for request in chromium.requests() if not request.startswith(("file:", "data:"))] == []
        assert chromium.evaluate("document.querySelector('.box').innerText").startswith("Failed")
        script = "[...document.images].map(image => [image.naturalWidth, image.complete])"
        images = chromium.evaluate(script)
        assert len(images) >= 2 + 3 * 8 - 1
        assert {tuple(image) for image in images} == {(224, True)}
        assert "40 x 32" in chromium.evaluate("document.querySelector('table').innerText")
        assert "Doe" not in chromium.evaluate("document.body.innerText")


def test_multilabel_findings_are_counted_and_manifest_reads_back(tmp_path, capsys):
    rng = np.random.default_rng(0)
    lines = ["Path,Patient ID,Frontal/Lateral,Effusion,Nodule,Hernia"]
    for number in range(60):
        Image.fromarray(rng.integers(0, 255, (32, 32), dtype=np.uint8)).save(tmp_path / f"{number}.png")
        marks = number % 2, ("1.0", "0.0", "-1.0")[number % 3], "0.0"
        lines.append(f"{number}.png,{number},{'Frontal' if number < 50 else 'Lateral'},{','.join(map(str, marks))}")
    path = tmp_path / "train.csv"
    exported = tmp_path / "images.csv"
    page = tmp_path / "check.html"
    path.write_text("\n".join(lines))
    training = TrainSettings(device="cpu", batch_size=4)
    assert run_check(Data(path=path), training, is_multilabel=True).verdict == "failed"
    assert "20 images with uncertain findings (-1), and their meaning is not configured" in capsys.readouterr().out
    data = Data(path=path, uncertain="unknown", select={"Frontal/Lateral": "Frontal"})
    result = run_check(data, training, is_multilabel=True, page=page, table=exported)
    assert result.verdict == "passed with warnings"
    output = capsys.readouterr().out
    assert "50 images of 50 patients, 3 findings" in output
    assert "10 rows left out, whose 'Frontal/Lateral' is not 'Frontal'" in output
    assert "No training image shows Hernia" in output
    assert re.search(r"Nodule +│ \d+ / \d+ / \d+ +│ \d+ / \d+ / \d+ +│ 17", output)
    assert "training here takes" in output
    assert "no Hernia" in page.read_text()
    rechecked = check_images(exported, Classes(is_multilabel=True))
    assert rechecked.records == result.records
    assert "add --task multilabel" in " ".join(map(str, check_images(exported, UNNAMED_CLASSES).remarks))


def test_multilabel_base_model_implies_multilabel_manifest(tmp_path, capsys):
    rng = np.random.default_rng(0)
    for number in range(40):
        Image.fromarray(rng.integers(0, 255, (32, 32), dtype=np.uint8)).save(tmp_path / f"{number}.png")
    lines = [f"{number}.png,{number},{('Effusion|Mass', 'No Finding')[number % 2]}\n" for number in range(40)]
    path = tmp_path / "train.csv"
    classes = multilabel_classes(("effusion", "nodule"))
    path.write_text("Image Index,Patient ID,Finding Labels\n" + "".join(lines))
    template = create_base(
        tmp_path / "one", architecture="mobilenet_v3_small", weights="random", classes=classes, size=32
    )
    with template.open() as file:
        tensors = {spec.name: file.read(spec.name) for spec in template.layout.tensors}
    metadata = {name: getattr(template, name) for name in ("name", "architecture", "input", "head_seed", "pretrained")}
    base = save_base(tmp_path / "several", classes=classes, tensors=tensors, recipe=template.recipe, **metadata)
    result = run_check(Data(path=path), TrainSettings(device="cpu", batch_size=4), base=base.path)
    assert result.verdict == "passed with warnings"
    output = capsys.readouterr().out
    assert "The manifest does not annotate nodule: unknown for all its images." in output
    assert "The model lacks Mass: this counts as none of the model's findings." in output
    path.write_text("file,label\n0.png,nevus\n1.png,melanoma\n")
    assert run_check(Data(path=path), TrainSettings(), base=base.path).verdict == "failed"
    assert "has none of the model's findings (effusion, nodule), but" in capsys.readouterr().out


def test_check_shows_the_splits_that_the_agent_will_use(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("agent.data.training_cost.estimate_training_cost", lambda *_, **__: "no time")
    random = np.random.default_rng(0)
    for number in range(60):
        path = tmp_path / "images" / "ab"[number % 2] / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(random.integers(256, size=(32, 32), dtype=np.uint8)).save(path)
    result = run_check(Data(path=tmp_path / "images"), TrainSettings())
    assert result.summary
    assert result.summary.splits == {"train": 48, "test": 12}


def test_summary_is_printed_and_saved_also_if_the_check_fails(folder, tmp_path, capsys):
    classes = tmp_path / "classes.txt"
    classes.write_text("red\nother\n")
    summary = tmp_path / "summary.txt"
    for min_patients, expected in ((5, "5 to 9"), (10, "0 to 9")):  # the second replaces the first
        run_check(Data(path=folder), TrainSettings(), classes=classes, summary_file=summary, min_patients=min_patients)
        printed = capsys.readouterr().out
        assert re.search(rf"class +red +{expected}\n", summary.read_text())
        assert "The check has FAILED" in summary.read_text()
        assert summary.read_text() in printed
        assert printed.endswith("\nfailed\n")


@pytest.mark.parametrize("is_multilabel", [False, True])
def test_summary_needs_agreed_classes(folder, tmp_path, is_multilabel):
    with pytest.raises(UsageError, match="needs the agreed classes"):
        run_check(Data(path=folder), TrainSettings(), is_multilabel=is_multilabel, summary_file=tmp_path / "new.txt")


def test_summary_overwrites_no_other_file(folder, tmp_path):
    classes = tmp_path / "classes.txt"
    classes.write_text("red\nother\n")
    for existing in (classes, folder):
        with pytest.raises(UsageError, match="is not a summary"):
            run_check(Data(path=folder), TrainSettings(), classes=classes, summary_file=existing)


def list_images(folder: Path, count: int = 24, missing: int = 0) -> Path:
    """Write a manifest whose first patient refuses."""
    files = [*sorted(folder.rglob("*.png"))[:count], *(folder / f"{number}.png" for number in range(missing))]
    rows = [
        f'"{file.relative_to(folder)}",{file.parts[-3]},P{number},{"yes" if number else "no"}'
        for number, file in enumerate(files)
    ]
    (folder / "manifest.csv").write_text("\n".join(["file,label,patient,consent", *rows]))
    return folder / "manifest.csv"


def test_images_without_a_row_are_counted_but_not_those_of_a_refusal(folder):
    list_images(folder, 19)
    remarks = check_images(folder, consent={"consent": "yes"}).remarks
    assert [remark.text.split()[0] for remark in remarks if remark.kind == "unlisted"] == ["5"]


@pytest.mark.parametrize("column", ["file", "patient"])
def test_images_outside_the_listed_folders_are_counted(folder, column):
    (folder / "manifest.csv").write_text("\n".join([f"{column},label", *(f"{name},{name}" for name in CLASSES[:2])]))
    assert any(re.match("8 image.* left out", remark.text) for remark in check_images(folder).remarks)


def test_every_row_with_a_problem_can_be_listed(folder, monkeypatch):
    list_images(folder, missing=7)
    (fault,) = check_images(folder, consent={"consent": "yes"}).remarks
    assert re.search("30 and 2 more.*7 of 30 files.*remove their rows.*--show-filenames", fault.text)
    monkeypatch.setattr("datavector.utils.names._paths_are_shown", True)
    assert "rows 26, 27, 28, 29, 30, 31, 32:" in check_images(folder, consent={"consent": "yes"}).remarks[0].text


@pytest.mark.parametrize(
    ("name", "header"),
    [
        ("images/manifest.csv", "file,label,patient,found"),
        ("other.csv", "file,label,patient"),
        ("other.csv", "\nfile,label,patient,found,Einwilligung"),
        ("other.csv", "file,label,patient,study,found"),
    ],
)
def test_written_manifest_replaces_neither_the_source_nor_other_columns(folder, tmp_path, name, header):
    (tmp_path / name).write_text(header)
    with pytest.raises(UsageError, match="another name"):
        run_check(Data(path=folder), TrainSettings(), table=folder / ".." / name)
    assert (tmp_path / name).read_text() == header


def test_failed_manifest_gives_no_list_with_the_refused_files(folder, tmp_path):
    list_images(folder, missing=1)
    run_check(Data(path=folder, consent={"consent": "yes"}), TrainSettings(), table=tmp_path / "all.csv")
    assert not (tmp_path / "all.csv").exists()


def test_summary_needs_no_torch(folder, tmp_path):
    (tmp_path / "classes.txt").write_text("red\ngreen\nblue\n")
    arguments = ["check", folder, "--classes", tmp_path / "classes.txt", "--summary", tmp_path / "north.txt"]
    command = [sys.executable, "-X", "importtime", "-m", "datavector", *arguments]
    imports = subprocess.run(command, capture_output=True, text=True).stderr
    assert (tmp_path / "north.txt").is_file()
    assert "agent.data.dataset_check" in imports
    assert " torch\n" not in imports


def test_check_of_an_agents_settings_needs_patient_ids_or_the_setting(tmp_path: Path):
    draw_images(tmp_path / "images", seed=0, images=30)
    (tmp_path / "agent.toml").write_text('[data]\npath = "images"')
    (tmp_path / "classes.txt").write_text("\n".join(folder.name for folder in tmp_path.glob("images/*")))

    def passes(*arguments: str) -> bool:
        command = ["check", *arguments, f"--classes={tmp_path}/classes.txt", f"--summary={tmp_path}/summary.txt"]
        return CliRunner().invoke(command_line(), command).exit_code == 0

    assert passes(f"{tmp_path}/images")
    assert not passes(f"--config={tmp_path}/agent.toml")
    assert passes(f"--config={tmp_path}/agent.toml", "--set=data.one_image_per_patient=true")
