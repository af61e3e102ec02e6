import pytest

from agent.data.splits import split_for_training
from agent.data.training_history import EMPTY, TrainingHistory
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.artifacts.training_recipe import CNN_RECIPE
from datavector.data import ImageDataset, ImageId, ImageRecord
from datavector.labels import Classes


@pytest.mark.parametrize("later", [range(300), range(60), range(30), range(50, 400)], ids=str)
@pytest.mark.parametrize("has_patient_ids", [True, False])
@pytest.mark.parametrize("renumbers", [False, True])
def test_test_patients_stay_out_of_training_when_patients_come_and_go(tmp_path, later, has_patient_ids, renumbers):
    state = StateFolder(tmp_path / "state")

    def train(numbers):
        names = reversed(numbers) if renumbers else numbers
        records = [
            ImageRecord(
                tmp_path / f"{name}.png",
                ("ab"[number % 2],),
                "",
                f"P{name}" * has_patient_ids,
                ids=(ImageId(str(number)),),
            )
            for number, name in zip(numbers, names, strict=True)
        ]
        images = split_for_training(ImageDataset(records, Classes("ab")), Data(path=tmp_path), 0, None, state)
        history, _ = TrainingHistory.read(state).follow(records)
        history.after_training(images, tmp_path, "0").write(state)
        return {int(record.pixels[0]) for record in images.subset("test")}

    first = train(range(100))
    second = train(later)
    assert len(first) == 20
    assert second & set(range(100)) == first & set(later)
    assert train(later) == second, "a restart changes no split"


def split_patients(folder, images_by_patient, marked=None):
    """Split patients who have the images with these numbers. `marked` has the splits that the data give."""
    records = [
        ImageRecord(
            folder / f"{patient}-{image}.png",
            ("a",),
            (marked or {}).get((patient, image), ""),
            f"P{patient}",
            ids=(ImageId(str(image)),),
        )
        for patient, images in enumerate(images_by_patient)
        for image in images
    ]
    listed = ImageDataset(records, Classes("ab"))
    images = split_for_training(listed, Data(path=folder), 0, CNN_RECIPE, StateFolder(folder))
    assert {(record.path, record.group) for record in images} == {(record.path, record.group) for record in records}
    return images


def count_leaks(images):
    return len({(record.pixels, record.split) for record in images}) - len({record.pixels for record in images})


CHAINS = [images for first in range(0, 100, 2) for images in ([first], [first, first + 1], [first + 1])]


@pytest.mark.parametrize("patients", [2 * [[n] for n in range(50)], 3 * [[n] for n in range(50)], CHAINS])
def test_patients_who_share_an_image_stay_together_in_a_full_test_split(tmp_path, patients):
    images = split_patients(tmp_path, patients)
    assert (count_leaks(images), 5 * len(images.subset("test"))) == (0, len(images))
    EMPTY.after_training(images, tmp_path, "0").write(StateFolder(tmp_path))
    assert split_patients(tmp_path, patients).records == images.records


def test_blank_image_joins_nobody(tmp_path):
    assert len(split_patients(tmp_path, [[number, "blank"] for number in range(50)]).subset("test")) == 20


def test_shared_image_draws_no_training_patient_into_a_marked_test_split(tmp_path):
    images = split_patients(tmp_path, [[1], [1, 2]], marked={(0, 1): "test", (1, 1): "train"})
    assert [record.group for record in images.subset("test")] == ["P0"]


def test_split_of_an_older_release_stays(tmp_path):
    older = TrainingHistory(format="datavector-taught/1")
    older.write(StateFolder(tmp_path))
    patients = [[number, 100 + number // 2] for number in range(100)]
    images = split_patients(tmp_path, patients)
    older.after_training(images, tmp_path, "0").write(StateFolder(tmp_path))
    assert count_leaks(images)
    assert split_patients(tmp_path, patients).records == images.records
