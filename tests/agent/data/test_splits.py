import pytest

from agent.data.splits import split_for_training
from agent.data.training_history import TrainingHistory
from agent.settings import Data
from agent.state_folder import StateFolder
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
        history, _ = TrainingHistory.read(state).follow(records, tmp_path)
        history.after_training(images, tmp_path, "0").write(state)
        return {int(record.pixels[0]) for record in images.subset("test")}

    first = train(range(100))
    second = train(later)
    assert len(first) == 20
    assert second & set(range(100)) == first & set(later)
    assert train(later) == second, "a restart changes no split"
