"""The progress of a simulation, from which the time left is estimated."""

from datavector_trials.simulation.progress import TotalProgress


def test_work_before_an_interruption_does_not_count_as_progress():
    shown = []
    progress = TotalProgress(lambda *report: shown.append(report), total_cost=1200)
    with progress.step(1000) as resumed:
        for done in (8, 9, 10):
            resumed(done, 10)
    with progress.step(100):
        pass  # an evaluation, which reports nothing
    with progress.step(100) as fresh:
        for done in (0, 1, 2):
            fresh(done, 2)
    assert shown == [
        (0, 1200),
        (0, 400),
        (100, 400),
        (200, 400),
        (200, 400),
        (300, 400),
        (300, 400),
        (350, 400),
        (400, 400),
    ]
