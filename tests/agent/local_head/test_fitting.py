from dataclasses import replace

import numpy as np
import torch

from agent.local_head.fitting import fit_local_head
from datavector.head.linear import LinearHead
from datavector.labels import Classes
from tests.datavector.training.samples import noisy_colours


def test_local_head_corrects_a_shift_and_still_detects_a_class_that_the_hospital_lacks():
    rng = np.random.default_rng(0)
    labels = np.arange(1200) % 3
    features = (3 * np.eye(3, 8)[labels] + rng.normal(size=(1200, 8)) + 3 * np.eye(8)[0]).astype(np.float32)
    shared = LinearHead(np.eye(3, 8, dtype=np.float32), np.zeros(3, np.float32), Classes("abc"))
    is_local = (labels < 2) & (np.arange(1200) < 600)
    training = replace(noisy_colours(3, 0), labels=torch.from_numpy(labels[is_local]))
    local = fit_local_head(shared, features[is_local], training)
    before, after = (
        (head.logits(features[600:]).argmax(axis=1) == labels[600:]).reshape(-1, 3).mean(axis=0)
        for head in (shared, local)
    )
    assert after[:2].mean() > before[:2].mean() + 0.1
    assert after[2] >= before[2]
