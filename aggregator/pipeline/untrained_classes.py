"""Classes and findings of which a model has seen no example, and how they are kept from being predicted.

Their logits cannot simply be constant, because every version of DataVector rejects such a release in its parity test.
"""

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT
from datavector.head.linear import LinearHead
from datavector.labels import MIN_TRAINING_IMAGES, Classes, has_competing_classes

COPY_SCALE = 0.1  # of the trained logit that an untrained one follows
LOGIT_OFFSET = -20.0


def trained_classes(counts: Sequence[int], classes: Classes) -> NDArray[np.bool_]:
    """Return for each class whether a hospital with these counts has enough images of it, and of a competing class."""
    has_enough = np.array(counts or [0] * len(classes)) >= MIN_TRAINING_IMAGES
    return has_enough & has_competing_classes(has_enough, classes.softmax_size)


def find_untrained(base: BaseModelFolder, hospital_counts: Iterable[Sequence[int]]) -> list[str]:
    """Name the classes that neither the reference set nor a hospital has trained, or the findings that lack a side.

    Empty if that would leave nothing to predict.

    Args:
        hospital_counts: The training images per class of each vector in the model. An empty one may have any class.
    """
    classes = base.classes
    reference_counts = base.reference_summary.get("images", {})
    has_examples = np.array([reference_counts.get(name, 0) > 0 for name in classes])
    for counts in hospital_counts:
        has_examples |= trained_classes(counts, classes) if counts else True
    is_trained = has_examples[0::2] & has_examples[1::2] if classes.is_multilabel else has_examples
    if is_trained.sum() < (1 if classes.is_multilabel else 2):
        return []
    return [name for name, trained in zip(classes.output_names, is_trained, strict=True) if not trained]


def suppress(head: LinearHead, untrained: Sequence[str]) -> LinearHead:
    """Return a head whose logits for these classes or findings are far too low to be predicted."""
    if not untrained:
        return head
    is_untrained = np.isin(head.classes.output_names, untrained)
    rows = np.column_stack([head.weight, head.bias])  # the bias is the last column
    offset = np.append(np.zeros(rows.shape[1] - 1), LOGIT_OFFSET)
    if head.classes.is_multilabel:
        absent = rows[0::2]
        present = rows[1::2]
        present[is_untrained] = COPY_SCALE * (present - absent)[~is_untrained][0] + offset
        absent[is_untrained] = 0
    else:  # a convex combination of the trained logits never exceeds the highest of them
        trained = rows[~is_untrained]
        rows[is_untrained] = (1 - COPY_SCALE) * trained.mean(axis=0) + COPY_SCALE * trained[0] + offset
    return LinearHead(rows[:, :-1].astype(FLOAT), rows[:, -1].astype(FLOAT), head.classes)
