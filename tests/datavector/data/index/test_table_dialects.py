"""A table means the same, whichever program has saved it."""

import csv
import random
from dataclasses import replace

import pytest

from datavector.data import ImageDataset, ManifestOptions
from datavector.data.index.class_list import read_classes
from datavector.errors import DataError, UsageError
from datavector.labels import Classes
from datavector.utils.names import normalize_label
from datavector_trials.simulation.inputs.partition import Sources, read_partition
from datavector_trials.simulation.options import load_agent_settings

ROWS = range(120)
MULTILABEL = ManifestOptions(classes=Classes(is_multilabel=True))
CLASSES_BY_CODE_PAGE = {
    "ascii": (0, 1),
    "cp1252": ("gutartig", "bösartig"),
    "gbk": ("良性", "恶性"),
    "shift_jis": ("母斑", "メラノーマ"),
    "cp1251": ("невус", "меланома"),
}


@pytest.fixture
def write(tmp_path):
    """Write a table from its columns. The images are empty, as indexing does not open them."""

    def write(columns, name="table.csv", encoding="utf-8", delimiter=","):
        for file in next(cells for header, cells in columns.items() if header.lower() == "file"):
            (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / file).touch()
        with (tmp_path / name).open("w", encoding=encoding, newline="") as file:
            csv.writer(file, delimiter=delimiter).writerows([columns, *zip(*columns.values(), strict=True)])
        return tmp_path / name

    return write


def table(pattern="{}.png", **columns):
    """Columns that repeat their values down all ROWS."""
    cells = {name: [values[row % len(values)] for row in ROWS] for name, values in columns.items()}
    return {"file": [pattern.format(row) for row in ROWS], **cells}


def meaning(path, options):
    images = ImageDataset.read(path, options).with_splits(validation=0.15, test=0.2, seed=0)
    samples = [(image.path, {*map(str.casefold, image.labels)}, image.group, image.split) for image in images]
    return sorted(map(str.casefold, images.observed_classes)), samples


@pytest.mark.parametrize("seed", range(100))
def test_dialect_changes_neither_classes_nor_patients_nor_splits(write, seed):
    rng = random.Random(seed)
    code_page, (first, second) = rng.choice([*CLASSES_BY_CODE_PAGE.items()])
    layouts = [
        ({"label": [first, second]}, ManifestOptions()),
        ({f"{first}": [1, 0], f"{second}": [0, 1]}, ManifestOptions()),
        ({f"{first}": [1, 0], f"{second}": [0, 1, 1]}, MULTILABEL),
        ({"label": [f"{first}|{second}", first, "No Finding"]}, MULTILABEL),
    ]
    labels, options = rng.choice(layouts)
    columns = table(patient=range(80), split=["", "", "", "train"], sex=[0, 1, 1], **labels)
    expected = meaning(write(columns), options)

    number_formats = rng.sample(["{}", "{}.0", "{},0", "{}.00"], rng.randint(1, 2))
    letter_cases = rng.sample([str.lower, str.upper, str.title], rng.randint(1, 2))

    def respell(cell):
        return rng.choice(number_formats).format(cell) if isinstance(cell, int) else rng.choice(letter_cases)(cell)

    shuffled = rng.sample([*columns.items()], len(columns))
    respelled = {respell(name): cells if name == "file" else [*map(respell, cells)] for name, cells in shuffled}
    encoding = rng.choice(["utf-8", "utf-8-sig", "utf-16", code_page])
    path = write(respelled, encoding=encoding, delimiter=rng.choice(",;\t"))
    assert meaning(path, replace(options, encoding=encoding)) == expected


@pytest.mark.parametrize(
    "labels", [("HER2-", "HER2+", "HER2"), ("1", "-1", "10", "1.1", "1.10", "0.1"), ("T -1", "T 1")]
)
def test_different_labels_stay_different(labels):
    assert len({*map(normalize_label, labels)}) == len(labels)


def test_numbers_are_matched_with_classes(write):
    path = write(table(label=["0.0", "0,5", "01"], patient=ROWS))
    images = ImageDataset.read(path, ManifestOptions(classes=Classes(["0", "0.5", "1"])))
    assert {image.label for image in images} == {"0", "0.5", "1"}


def test_file_of_classes_in_a_local_code_page_is_refused(tmp_path):
    (tmp_path / "classes.txt").write_text("良性\n恶性\n", encoding="gbk")
    with pytest.raises(UsageError, match="line 1 is not UTF-8"):
        read_classes(tmp_path / "classes.txt")


@pytest.mark.parametrize(
    ("pattern", "has_patients"),
    [
        ("patient{}/study1/view.jpg", True),
        ("patient_2024/patient{}/view.jpg", True),
        ("patient_01-{}/patient_photos/view.jpg", True),
        ("patients_{}/view.jpg", False),
        ("patient_images/{}/study1/view.jpg", False),
    ],
)
def test_files_of_one_name_are_different_patients(write, pattern, has_patients):
    images = ImageDataset.read(write(table(pattern, label="ab")), ManifestOptions())
    assert {bool(image.group) for image in images} == {has_patients}
    assert len(images.with_splits(validation=0, test=0.2, seed=0).subset("test")) == 24


@pytest.mark.parametrize("marks", [(0, 1), ("0.0", "1.0"), ("Yes", "No")])
def test_table_in_long_format_is_refused(write, marks):
    with pytest.raises(DataError, match="pivot"):
        ImageDataset.read(write(table(diagnosis=["epidural", "subdural"], label=marks)), MULTILABEL)


def test_long_format_with_a_column_of_values_is_refused(write):
    columns = table(label=["epidural", "subdural"], value=[0, 1, 1]) | {"file": [f"{row // 2}.png" for row in ROWS]}
    with pytest.raises(DataError, match="'value' seems to say"):
        ImageDataset.read(write(columns), MULTILABEL)


def test_negation_in_a_list_may_be_spelled_with_an_underscore(write):
    images = ImageDataset.read(write(table(label=["effusion", "No_effusion"])), MULTILABEL)
    assert {image.label for image in images} == {"effusion", "no effusion"}


def test_chinese_list_comma_separates_findings(write):
    images = ImageDataset.read(write(table(label=["积液、结节", "结节"])), MULTILABEL)
    assert images.observed_classes.output_names == ("积液", "结节")


def test_hospital_column_is_no_finding(write):
    sources = Sources([write(table(ward=[0, 1], effusion=[0, 1, 1]))], hospital_column="ward")
    assert read_partition(sources, MULTILABEL, load_agent_settings(None, {})).classes.output_names == ("effusion",)


def test_grades_of_two_hospitals_are_the_same_classes_and_are_printed(write, capsys):
    north = write(table("north/{}.png", label=[0, 1]), "north.csv")
    south = write(table("south/{}.png", label=[0.0, 1.0]), "south.csv")
    read_partition(Sources([north, south]), ManifestOptions(), load_agent_settings(None, {}))
    assert "classes: '0', '1'\n" in capsys.readouterr().out


def test_simulation_does_not_hold_out_a_single_class(write):
    sources = Sources([write(table(hospital="ab", label=["melanoma", *["benign"] * 6]))])
    with pytest.raises(DataError, match="'melanoma' has 18 patients"):
        read_partition(sources, ManifestOptions(), load_agent_settings(None, {}))


def test_check_applies_the_minimum_of_patients(write):
    images = ImageDataset.read(write(table(label="ab", patient=range(8))), ManifestOptions())
    assert {remark.kind for remark in images.summary(min_patients=5).remarks} >= {"few patients", "nothing to teach"}
