"""The pictures that the page for people shows beside an answer, as small as the model sees them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from datavector.data import Case
from datavector.release import PICTURE_PROBABILITIES
from datavector.release.prediction_types import Prediction
from datavector.serving.model_pool import Models, Served, Study
from datavector.serving.occlusion import cover, weigh
from datavector.templates import data_address

MOST_SHOWN = 4  # pictures on which an answer rests
LEAST_SHOWN = 0.1  # of the share of the first one


class Parts(NamedTuple):
    """The parts of a picture on which a score rests.

    Attributes:
        weights: as `datavector.serving.occlusion.weigh` returns them.
        score, lowest: the score, and what is left of it if the part with the largest weight is covered.
    """

    weights: Sequence[Sequence[float]]
    score: float
    lowest: float


class Shown(NamedTuple):
    """A picture.

    Attributes:
        address: holds the picture itself.
        file, frame: as in `datavector.data.records.Picture`, with the name under which the file was sent.
        place: its number among all pictures, from 0.
        share: how much of the score rests on it.
        unfamiliar: True if it is unlike all that the model knows; None if the model cannot tell.
        parts: None unless somebody has asked for them.
    """

    address: str
    file: str
    frame: int
    place: int
    share: float
    unfamiliar: bool | None
    parts: Parts | None


async def show_picture(models: Models, served: Served, case: Case, said: Prediction, *, where: bool) -> list[Shown]:
    """The only picture of an answer.

    Args:
        where: True to ask the model which parts the answer comes from. That takes some 50 times as long as the answer.
    """
    parts = await _ask_where(models, served, case, 0, find_highest(said)) if where else None
    return [Shown(data_address(case.seen[0]), "", 0, 0, 1.0, said["unfamiliar"], parts)]


async def show_decisive(models: Models, served: Served, study: Study, *, where: bool) -> list[Shown]:
    """The pictures on which the highest score of a case rests most; `where` is of the first."""
    best = find_highest(study.said)
    shares = study.shares[:, best]
    order = np.argsort(-shares, kind="stable")[:MOST_SHOWN].tolist()
    parts = await _ask_where(models, served, study.case, order[0], best) if where else None
    found = []
    for place in order:
        if shares[place] >= LEAST_SHOWN * shares[order[0]]:
            told, own = study.said["pictures"][place], parts if place == order[0] else None
            address, share = data_address(study.case.seen[place]), float(shares[place])
            found.append(Shown(address, told["image"], told["frame"], place, share, told["unfamiliar"], own))
    return found


async def _ask_where(models: Models, served: Served, case: Case, place: int, best: int) -> Parts:
    image, of_cases = case.images[place], served.model.classes.is_case_level
    images = np.concatenate([image[None], cover(image)])
    together = served.model.pictures if of_cases else len(images)
    scores = []
    for start in range(0, len(images), together):
        answers = await models.ask(served, images[start : start + together])
        scores.append(answers[PICTURE_PROBABILITIES if of_cases else "probabilities"][:, best])
    score, *covered = np.concatenate(scores).tolist()
    return Parts(weigh(score, covered).tolist(), score, min(covered))


def find_highest(said: Prediction) -> int:
    """The place of the class with the highest score."""
    scores = [*said["probabilities"].values()]
    return scores.index(max(scores))
