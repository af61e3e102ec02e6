"""Cases: several pictures that have one label together, as the slices of a CT have one diagnosis.

A network answers each picture. The logits of a case are the soft maximum over its pictures, so that the few slices
decide which show a finding. Of a finding, that is the maximum of the difference between "there" and "not there".

The pictures of all cases lie one after the other, and `Sizes` says how many each case has.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

FloatArray = NDArray[np.float32]

MOST_PICTURES = 64  # of a case, unless a base model says otherwise
SHARPNESS = 4.0  # 0 would be the mean over the pictures, infinity their maximum

Sizes = Sequence[int]
"""The number of pictures of each case, at least 1; empty where each picture has its own label."""


def join_logits(logits: FloatArray, sizes: Sizes, *, several: bool) -> FloatArray:
    """The logits of cases, shape (cases, classes), from those of their pictures, shape (pictures, classes)."""
    if not len(sizes):
        return logits
    given, ends = _comparable(logits, several=several), np.cumsum(sizes)[:-1]
    joined = [_soft_maximum(part) for part in np.split(given, ends)]
    return np.stack(joined).astype(logits.dtype)


def shares(logits: FloatArray, sizes: Sizes, *, several: bool) -> FloatArray:
    """How much each logit of a case rests on each of its pictures: shape (pictures, classes).

    Over the pictures of a case the shares of a class add up to 1.
    """
    given, ends = _comparable(logits, several=several), np.cumsum(sizes)[:-1]
    found = [_odds(part) for part in np.split(given, ends)]
    return np.concatenate([odds / odds.sum(axis=0) for odds in found]).astype(logits.dtype)


def without(logits: FloatArray, share: FloatArray, left_out: NDArray[np.bool_]) -> FloatArray:
    """The logits of a case if some of its pictures were not there.

    Args:
        logits: of the case, shape (classes,).
        share: of each picture, as `shares` returns them for this case.
        left_out: for each picture; not all may be.
    """
    odds = share[~left_out].sum(axis=0, dtype=np.float64) / (~left_out).mean()
    return np.asarray(logits + np.log(np.maximum(odds, np.finfo(np.float64).tiny)) / SHARPNESS).astype(logits.dtype)


Judge = Callable[[FloatArray], tuple[Sequence[int], object]]
"""Says what logits of a case mean: the places of the classes that the answer names, and whatever else it says."""


def is_unfamiliar(unfamiliar: NDArray[np.bool_], logits: FloatArray, share: FloatArray, judge: Judge) -> bool:
    """True if the answer about a case must not be used, as pictures are unlike all that the model knows.

    Half of the pictures are, or one of them decides: the answer rests most on it, or would be another one without such
    pictures.

    Args:
        unfamiliar: for each picture whether it is unlike all.
        logits, share: as for `without`.
    """
    if not unfamiliar.any() or 2 * unfamiliar.sum() >= len(unfamiliar):
        return bool(unfamiliar.any())
    judged = judge(logits)
    decided = any(unfamiliar[share[:, place].argmax()] for place in judged[0])
    return decided or judge(without(logits, share, unfamiliar)) != judged


def unfamiliar_cases(
    unfamiliar: NDArray[np.bool_], logits: FloatArray, sizes: Sizes, *, several: bool
) -> NDArray[np.bool_]:
    """For each case whether its answer must not be used, as `is_unfamiliar` says for labels, not for alarms.

    Where there are no cases, that is `unfamiliar` itself.

    Args:
        unfamiliar: for each picture whether it is unlike all that the model knows.
        logits: of the pictures.
    """
    if not len(sizes):
        return unfamiliar
    shown = logits[:, 1::2] - logits[:, ::2] if several else logits

    def judge(case: FloatArray) -> tuple[Sequence[int], object]:
        return np.flatnonzero(case > 0).tolist() if several else [int(case.argmax())], None

    found, ends = [], np.cumsum(sizes)[:-1]
    for own, case in zip(np.split(unfamiliar, ends), np.split(shown, ends), strict=True):
        joined, share = (each(case, (len(case),), several=False) for each in (join_logits, shares))
        found.append(is_unfamiliar(own, joined[0], share, judge))
    return np.array(found)


def decisive(logits: FloatArray, sizes: Sizes, *, several: bool) -> NDArray[np.int64]:
    """The number of the picture on which each logit of a case rests most: shape (cases, classes)."""
    given, ends = _comparable(logits, several=several), np.cumsum(sizes)
    if several:  # the picture that most shows a finding also decides that it is not there
        given = np.repeat(given[:, 1::2], 2, axis=1)
    places = [part.argmax(axis=0) for part in np.split(given, ends[:-1])]
    return np.asarray(np.stack(places) + (ends - np.asarray(sizes))[:, None])


def _comparable(logits: FloatArray, *, several: bool) -> NDArray[np.float64]:
    """Logits that can be compared between pictures. Of findings that is only the difference of both classes."""
    given = logits.astype(np.float64)
    return given - np.repeat(given[:, ::2], 2, axis=1) if several else given


def _soft_maximum(logits: NDArray[np.float64]) -> NDArray[np.float64]:
    return np.asarray(logits.max(axis=0) + np.log(_odds(logits).mean(axis=0)) / SHARPNESS)


def _odds(logits: NDArray[np.float64]) -> NDArray[np.float64]:
    return np.asarray(np.exp(SHARPNESS * (logits - logits.max(axis=0))))
