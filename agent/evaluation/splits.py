"""The split of a hospital's images into training, validation (epoch selection) and test (evaluation of releases).

A release is a merged model as the aggregator publishes it. A vector is the weight delta from this hospital's
fine-tuning.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from agent.evaluation.training_history import TrainingHistory
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from datavector.data import ImageDataset


def is_evaluation_only(settings: AgentSettings) -> bool:
    """Whether the hospital only evaluates releases: training is disabled, and it has never trained a vector."""
    return not (settings.training.enabled or StateFolder(settings.state).vector.is_file())


def all_for_testing(images: ImageDataset) -> ImageDataset:
    """Put every image into the test split."""
    return replace(images, records=[replace(record, split="test") for record in images.records])


def assign_splits(images: ImageDataset, settings: AgentSettings) -> ImageDataset:
    """Assign every image to a split. For an evaluation-only hospital, all images are in the test split.

    If the hospital first trained with an older DataVector that held out no test split, none is held out now either:
    that would change the training set, and force a retraining.
    """
    data = settings.require_data()
    state = StateFolder(settings.state)
    if is_evaluation_only(settings):
        return all_for_testing(images)
    has_test_split = state.test_split_marker.is_file() or not state.training.is_dir()
    return images.with_splits(
        validation=data.validation,
        seed=settings.training.seed,
        test=data.test if has_test_split else 0,
        was_trained_on=partial(TrainingHistory.read(state).contains, folder=data.folder),
    )
