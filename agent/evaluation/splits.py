"""Which of the hospital's images train a model, which choose the epoch to keep, and which only try releases."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from agent.evaluation.training_history import Taught
from agent.settings import AgentSettings
from agent.state_folder import State
from datavector.data import Images


def only_tries(settings: AgentSettings) -> bool:
    """True for a hospital that only tries releases, and has never sent a vector."""
    return not (settings.training.enabled or State(settings.state).vector.is_file())


def split(images: Images, settings: AgentSettings) -> Images:
    """The images with their splits. A hospital that only tries releases has nothing but a test part.

    One that began to train before there were test parts gets none: with it, it would train again.
    """
    data, state = settings.require_data(), State(settings.state)
    if only_tries(settings):
        return replace(images, records=[replace(each, split="test") for each in images.records])
    has_test_part = state.test_part.is_file() or not state.training.is_dir()
    return images.divided(
        validation=data.validation,
        seed=settings.training.seed,
        test=data.test if has_test_part else 0,
        taught=partial(Taught.read(state).has, folder=data.folder),
    )
