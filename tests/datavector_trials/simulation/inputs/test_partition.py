import csv
import shutil
from pathlib import Path

import pytest

from datavector.data import ImageRecord, ManifestOptions
from datavector.errors import DataError, UsageError
from datavector.labels import Classes
from datavector_trials.simulation.inputs.partition import Partition, Sources, hospital_names, read_partition
from datavector_trials.simulation.inputs.workspace import prepare_folder, weights_digests
from datavector_trials.simulation.options import load_agent_settings
from tests.integration.conftest import CLASSES, draw_images

AGENT_SETTINGS = load_agent_settings(None, {})


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    folder = tmp_path_factory.mktemp("images")
    for seed, name in enumerate(("North", "south", "test")):
        draw_images(folder / name / "scans", seed=seed, images=15)
    return folder


def write_manifest(path, images, hospital_of, column="hospital"):
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("file", "label", "patient", column))
        for number, image in enumerate(sorted(images.rglob("*.png"))):
            writer.writerow((image, image.parent.name, f"p{number}", hospital_of(number, image)))
    return path


def paths(records):
    return {record.path for record in records}


def test_hospitals_are_named_after_distinguishing_part_of_folder_path(images):
    sources = Sources([images / "North/scans", images / "south/scans"], test=images / "test/scans")
    partition = read_partition(sources, ManifestOptions(), AGENT_SETTINGS)
    assert {name: len(records) for name, records in partition.hospitals.items()} == {"north": 45, "south": 45}
    assert paths(partition.test) == set((images / "test").rglob("*.png"))
    assert partition.classes == CLASSES
    assert not partition.aggregator


@pytest.mark.parametrize("role", ["test", "aggregator"])
@pytest.mark.parametrize("has_manifest", [False, True])
def test_shared_images_are_filtered_only_with_a_manifest(images, tmp_path, capsys, role, has_manifest):
    north, south, shared = (
        write_manifest(tmp_path / f"{name}.csv", images / name, lambda number, _: "yes" if number else "no", "consent")
        for name in ("North", "south", "test")
    )
    sources = Sources([north, south], **{role: shared if has_manifest else images / "test/scans"})
    settings = load_agent_settings(None, {"data.test": "0.4"})
    partition = read_partition(sources, ManifestOptions(consent={"consent": "yes"}), settings)
    assert [*map(len, partition.hospitals.values())] == [44, 44]
    assert len(getattr(partition, role)) == (44 if has_manifest else 45)
    assert capsys.readouterr().out.count("'consent' is not applied") == (0 if has_manifest else 1)


def test_consent_refuses_a_hospital_without_a_manifest(images):
    sources = Sources([images / "North/scans", images / "south/scans"])
    with pytest.raises(DataError, match=r"cannot be applied.*settings file without it"):
        read_partition(sources, ManifestOptions(consent={"consent": "yes"}), AGENT_SETTINGS)


def test_fifth_of_patients_is_held_out_without_a_test_source(images):
    partition = read_partition(
        Sources([images / "North/scans", images / "south/scans"]), ManifestOptions(), AGENT_SETTINGS
    )
    records = [record for records in partition.hospitals.values() for record in records]
    assert len(partition.test) == 18
    assert paths(partition.test) == paths(record for record in records if record.split == "test")
    assert {record.label for record in partition.test} == set(CLASSES)


def test_manifest_rows_without_hospital_go_to_aggregator(images, tmp_path):
    manifest = write_manifest(
        tmp_path / "all.csv", images, lambda number, _: ("", "Klinik Süd", "b")[number % 3], "site"
    )
    partition = read_partition(Sources([manifest], hospital_column="site"), ManifestOptions(), AGENT_SETTINGS)
    assert [*partition.hospitals] == ["b", "klinik-sud"]
    assert paths(partition.aggregator) == {*sorted(images.rglob("*.png"))[::3]}
    assert not paths(partition.aggregator) & paths(partition.test)


def test_patient_with_a_reference_row_is_not_held_out(images, tmp_path):
    """Every sixth image is in the reference set, and is of the same patient as the next."""
    files = sorted(images.rglob("*.png"))
    rows = [
        f"{file},{file.parent.name},p{number + (number % 6 == 0)},{'ab'[number % 2] if number % 6 else ''}"
        for number, file in enumerate(files)
    ]
    (tmp_path / "all.csv").write_text("\n".join(["file,label,patient,hospital", *rows]))
    partition = read_partition(Sources([tmp_path / "all.csv"]), ManifestOptions(), AGENT_SETTINGS)
    assert partition.test
    assert not paths(partition.test) & {*files[::6], *files[1::6]}


def test_missing_hospital_column_error_lists_available_columns(images, tmp_path):
    manifest = write_manifest(tmp_path / "all.csv", images, lambda number, _: "ab"[number % 2], "clinic")
    with pytest.raises(UsageError) as raised:
        read_partition(Sources([manifest]), ManifestOptions(), AGENT_SETTINGS)
    assert "--hospital-column" in raised.value.remedy
    assert "clinic" in raised.value.remedy


def test_manifest_as_test_source_contributes_only_its_test_split(images, tmp_path):
    manifest = write_manifest(tmp_path / "t.csv", images / "test", lambda n, _: ("train", "test")[n < 5], "split")
    sources = Sources([images / "North/scans", images / "south/scans"], test=manifest)
    assert len(read_partition(sources, ManifestOptions(), AGENT_SETTINGS).test) == 5


def test_resume_is_rejected_when_image_content_changes_at_same_size(tmp_path):
    image = tmp_path / "image.bmp"
    image.write_bytes(b"first")
    partition = Partition(Classes(CLASSES), {}, [], [ImageRecord(image, ("nevus",))])
    prepare_folder(tmp_path / "work", partition, {})
    (tmp_path / "work/logits").mkdir()
    (tmp_path / "work/logits/row.npy").touch()
    prepare_folder(tmp_path / "work", partition, {})
    image.write_bytes(b"other")
    with pytest.raises(UsageError, match="images"):
        prepare_folder(tmp_path / "work", partition, {})


def test_single_data_folder_requires_number_of_hospitals(images):
    with pytest.raises(UsageError, match="--hospitals"):
        read_partition(Sources([images / "North/scans"]), ManifestOptions(), AGENT_SETTINGS)
    sources = Sources([images / "North/scans"], test=images / "test/scans", num_hospitals=3)
    assert sum(map(len, read_partition(sources, ManifestOptions(), AGENT_SETTINGS).hospitals.values())) == 45


def test_overlap_of_test_and_training_images_is_rejected(images):
    sources = Sources([images / "North/scans", images / "south/scans"], test=images / "south/../North/scans")
    with pytest.raises(DataError, match="45 of the 45"):
        read_partition(sources, ManifestOptions(), AGENT_SETTINGS)


@pytest.mark.parametrize(
    "options",
    [
        {"skew": 0.5},
        {"num_hospitals": 1},
        {"num_hospitals": 2, "skew": 0},
        {"num_hospitals": 2, "hospital_column": "a"},
    ],
)
def test_invalid_partition_options_raise_usage_error(options):
    with pytest.raises(UsageError):
        Sources([Path("images")], **options)


def test_hospital_names_are_unique_and_valid_for_certificates():
    assert hospital_names(["Site A", "site-a", "ca", "東京"]) == {
        "site-a": "site-a",
        "Site A": "site-a-2",
        "ca": "ca-2",
        "東京": "hospital",
    }


def test_class_names_differing_in_case_across_hospitals_are_unified(images, tmp_path):
    shutil.copytree(images / "south/scans", tmp_path / "south")
    (tmp_path / "south/nevus").rename(tmp_path / "south/Nevus")
    sources = Sources([images / "North/scans", tmp_path / "south"], test=images / "test/scans")
    partition = read_partition(sources, ManifestOptions(), AGENT_SETTINGS)
    assert partition.classes == CLASSES
    assert {record.label for record in partition.hospitals["south"]} == set(CLASSES)


def test_frames_of_one_file_are_held_out_together(tmp_path):
    lines = ["file,frame,label,hospital"]
    for number in range(60):
        (tmp_path / f"{number}.tif").touch()
        lines += [f"{number}.tif,{frame},{label},{'xy'[number % 2]}" for frame, label in enumerate("ab", start=1)]
    (tmp_path / "frames.csv").write_text("\n".join(lines), encoding="utf-8")
    partition = read_partition(Sources([tmp_path / "frames.csv"]), ManifestOptions(), AGENT_SETTINGS)
    assert (len(partition.test), len(paths(partition.test))) == (24, 12)
    assert partition.notes == []


def test_notes_report_patient_ids_shared_with_test_set_or_between_hospitals(images, tmp_path):
    north, south, test = (
        write_manifest(tmp_path / f"{name.lower()}.csv", images / name, lambda *_: "")
        for name in ("North", "south", "test")
    )
    leak, shared = read_partition(Sources([north, south], test=test), ManifestOptions(), AGENT_SETTINGS).notes
    assert "45 patient IDs or files with training" in leak
    assert "hospitals share 45 patient IDs" in shared


def test_wildcard_label_mapping_requires_base_classes(images):
    with pytest.raises(UsageError, match="--base"):
        read_partition(
            Sources([images / "North/scans"], num_hospitals=2), ManifestOptions(labels={"*": ""}), AGENT_SETTINGS
        )


def test_changed_weights_are_detected_after_work_folder_is_deleted(tmp_path):
    weights = tmp_path / "backbone.pth"
    weights.write_bytes(b"first")
    partition = Partition(Classes(CLASSES), {}, [], [])
    prepare_folder(tmp_path / "work", partition, {"weights": weights_digests(f"{weights}#ema")})
    (tmp_path / "results.json").touch()
    shutil.rmtree(tmp_path / "work")
    weights.write_bytes(b"other")
    with pytest.raises(UsageError, match="differs in: weights"):
        prepare_folder(tmp_path / "work", partition, {"weights": weights_digests(f"{weights}#ema")})


@pytest.mark.parametrize(
    "spellings",
    [("North", "north "), ("Köln", "Ko\u0308ln"), ("1", "1.0"), ("7", "007"), ("St Mary", "st_mary")],
)
def test_spelling_variants_of_hospital_name_are_merged_with_a_note(images, tmp_path, spellings):
    manifest = write_manifest(tmp_path / "all.csv", images, lambda number, _: (*spellings, "10")[number % 3])
    partition = read_partition(Sources([manifest]), ManifestOptions(), AGENT_SETTINGS)
    assert sorted(map(len, partition.hospitals.values())) == [45, 90]
    assert "count as one hospital" in partition.notes[0]


@pytest.mark.parametrize("missing", ["NA", "nan", "NULL", "#N/A", "-"])
def test_missing_value_in_the_hospital_column_means_no_hospital(images, tmp_path, missing):
    manifest = write_manifest(tmp_path / "all.csv", images, lambda number, _: ("a", "b", missing)[number % 3])
    partition = read_partition(Sources([manifest]), ManifestOptions(), AGENT_SETTINGS)
    assert [*partition.hospitals] == ["a", "b"]
    assert partition.aggregator
    assert partition.notes == [f"{missing!r} counts as no hospital, in 45 rows"]


def test_hospital_names_that_lose_characters_in_ascii_keep_original_title(images, tmp_path):
    manifest = write_manifest(tmp_path / "all.csv", images, lambda number, _: ("Łódź", "東京", "Köln")[number % 3])
    assert read_partition(Sources([manifest]), ManifestOptions(), AGENT_SETTINGS).titles == {
        "odz": "Łódź",
        "hospital": "東京",
    }


def test_hospital_column_of_a_test_manifest_assigns_its_images(images, tmp_path):
    test = write_manifest(tmp_path / "t.csv", images / "test", lambda number, _: ("NORTH", "south", "west")[number % 3])
    partition = read_partition(
        Sources([images / "North/scans", images / "south/scans"], test), ManifestOptions(), AGENT_SETTINGS
    )
    assert [record.subgroups["hospital"] for record in partition.test] == ["north", "south", "west"] * 15


def test_data_test_setting_controls_held_out_fraction(images):
    sources = Sources([images / "North/scans", images / "south/scans"])
    assert len(read_partition(sources, ManifestOptions(), load_agent_settings(None, {"data.test": 0.4})).test) == 36


def test_error_for_too_few_patients_lists_the_classes_that_were_read(images):
    with pytest.raises(DataError, match="the class 'scans' has 3 patients"):
        read_partition(Sources([images / "North"], num_hospitals=2), ManifestOptions(), AGENT_SETTINGS)


def test_hospital_in_column_mapping_error_advises_hospital_column_flag(images):
    with pytest.raises(UsageError, match="--hospital-column 'Klinik'"):
        read_partition(Sources([images]), ManifestOptions(columns={"hospital": "Klinik"}), AGENT_SETTINGS)


def test_hospital_names_that_differ_only_after_60_characters_stay_apart(images, tmp_path):
    names = [f"Universitätsklinikum Schleswig-Holstein, Klinik für Radiologie, {city}" for city in ("Kiel", "Lübeck")]
    manifest = write_manifest(tmp_path / "all.csv", images, lambda number, _: names[number % 2])
    partition = read_partition(Sources([manifest]), ManifestOptions(), AGENT_SETTINGS)
    assert [partition.titles[name] for name in partition.hospitals] == names


@pytest.mark.parametrize("split", ["", "train"])
def test_simulation_output_inside_the_data_is_not_read(images, tmp_path, split):
    shutil.copytree(images / "North/scans", tmp_path / split, dirs_exist_ok=True)
    (tmp_path / "out").mkdir()
    (tmp_path / "out/.datavector-simulation").touch()
    shutil.copyfile(images / "test/scans/nevus/00.png", tmp_path / "out/results.png")
    sources = Sources([tmp_path, images / "south/scans"], test=images / "test/scans")
    assert read_partition(sources, ManifestOptions(), AGENT_SETTINGS).classes == CLASSES


def test_remedy_for_a_wrong_setting_names_the_config_flag_without_a_file():
    with pytest.raises(UsageError, match="--config"):
        load_agent_settings(None, {"training.learning_rate": 0.1})
