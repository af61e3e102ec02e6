"""Classes and findings of which a head has seen no example, and how they are kept from being predicted.

Their logits cannot simply be constant, because every version of DataVector rejects such a release in its parity test.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FLOAT
from datavector.head.linear import LinearHead
from datavector.labels import Classes

COPY_SCALE = 0.1  # of the trained logit that an untrained one follows
LOGIT_OFFSET = -20.0


def find_untrained(classes: Classes, has_examples: NDArray[np.bool_]) -> list[str]:
    """Name the classes without examples, or the findings without positive or negative ones.

    Empty if that would leave nothing to predict.
    """
    is_trained = has_examples[0::2] & has_examples[1::2] if classes.is_multilabel else has_examples
    if is_trained.sum() < (1 if classes.is_multilabel else 2):
        return []
    return [name for name, trained in zip(classes.output_names, is_trained, strict=True) if not trained]


def suppress(head: LinearHead, untrained: Sequence[str]) -> LinearHead:
    """Return a head whose logits for these classes or findings are far too low to be predicted."""
    if not untrained:
        return head
    is_untrained = np.isin(head.classes.output_names, untrained)
    rows = np.column_stack(head.to_network())  # the bias is the last column
    offset = np.append(np.zeros(rows.shape[1] - 1), LOGIT_OFFSET)
    if head.classes.is_multilabel:
        absent = rows[0::2]
        present = rows[1::2]
        present[is_untrained] = COPY_SCALE * (present - absent)[~is_untrained][0] + offset
        absent[is_untrained] = 0
    else:  # a convex combination of the trained logits never exceeds the highest of them
        trained = rows[~is_untrained]
        rows[is_untrained] = (1 - COPY_SCALE) * trained.mean(axis=0) + COPY_SCALE * trained[0] + offset
    return LinearHead.from_network(rows[:, :-1].astype(FLOAT), rows[:, -1].astype(FLOAT), head.classes)
