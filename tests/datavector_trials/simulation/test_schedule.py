"""`simulate --schedule`, with the real agents, trainings and merge jobs."""

import json

from datavector.utils.fs import sha256_file
from tests.datavector_trials.simulation.conftest import HOSPITALS
from tests.integration.conftest import draw_images


def test_schedule_with_equal_timings_ends_with_the_lock_step_model(simulate, images):
    result = simulate(rows="merged", reference_images=images / "aggregator", schedule="north=30m")
    assert [(release.vectors, release.is_served) for release in result.timeline.releases] == [
        ([2], True),
        ([2, 2], True),
    ]
    assert [(cost.trainings, cost.connections) for cost in result.timeline.hospitals] == [(2, 3), (2, 3)]
    last = result.timeline.releases[-1].row.model
    weights = result.release.parent / f"work/schedule/store/versions/{last}/weights.safetensors"
    assert sha256_file(weights) == json.loads((result.release / "release.json").read_bytes())["weights_sha256"]


def test_schedule_reports_a_late_joiner_and_resumes(simulate, images, tmp_path, monkeypatch):
    draw_images(tmp_path / "west", seed=7, images=30)
    data = [*(images / name for name in HOSPITALS), tmp_path / "west"]
    result = simulate(data, rows="base", schedule="west=@10h")
    timeline = json.loads((tmp_path / "out/results.json").read_bytes())["timeline"]
    assert [release["vectors"] for release in timeline["releases"] if release["served"]] == [[2], [2, 2], [3, 3]]
    assert sorted(hospital["trainings"] for hospital in timeline["hospitals"]) == [2, 3, 4], "one trains a top-up"
    assert "3 + 3" in str(result)
    monkeypatch.setattr("datavector.training.train.fit", None)
    assert str(simulate(data, rows="base", schedule="west=@10h")) == str(result)
