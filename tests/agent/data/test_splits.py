import pytest

from agent.data.splits import split_for_training
from agent.data.training_history import TrainingHistory
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.data import ImageDataset, ImageRecord
from datavector.labels import Classes


@pytest.mark.parametrize("later", [range(300), range(60), range(30), range(50, 400)], ids=str)
@pytest.mark.parametrize("has_patient_ids", [True, False])
def test_test_patients_stay_out_of_training_when_patients_come_and_go(tmp_path, later, has_patient_ids):
    state = StateFolder(tmp_path / "state")

    def train(numbers):
        records = [
            ImageRecord(tmp_path / f"{number}.png", ("ab"[number % 2],), "", f"P{number}" * has_patient_ids)
            for number in numbers
        ]
        images = split_for_training(ImageDataset(records, Classes("ab")), Data(path=tmp_path), 0, None, state)
        history = TrainingHistory.read(state).with_test_split(images.subset("test"), tmp_path)
        history.after_training(images.subset("train", "val"), tmp_path, "0").write(state)
        return {int(record.path.stem) for record in images.subset("test")}

    first = train(range(100))
    second = train(later)
    assert len(first) == 20
    assert second & set(range(100)) == first & set(later)
    assert train(later) == second, "a restart changes no split"
