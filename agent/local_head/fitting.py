"""Fits and keeps the hospital's local head for each release that it evaluates."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from torch import nn

from agent.data.last_result import cached_array
from agent.local_head.files import local_head_path
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DecodedImages
from datavector.errors import ReleaseError
from datavector.head.linear import LinearHead
from datavector.inference.local_head import LocalHead
from datavector.labels import mask_rare_classes
from datavector.release import MODEL_FILE
from datavector.release.checksums import Differences, hash_files, read_checksums
from datavector.release.graph.onnx_graph import read_head_and_features
from datavector.release.lineage import read_description
from datavector.training.inference import ModelOutputs

logger = logging.getLogger(__name__)

RIDGE_PENALTY = 1.0  # On held-out skin lesions, 0.3 to 3 are within 0.6 points of accuracy.
KEPT_HEADS = 32  # The served release may be older than many that a gate holds back.


def fit_local_head(shared: LinearHead, features: FloatArray, training: DecodedImages) -> LinearHead:
    """Average a release's head with a ridge head on a hospital's features, which is shrunk towards it.

    Classes that the hospital lacks keep the release's logits, relative to the others.
    """
    labels = mask_rare_classes(training.labels.numpy(), len(shared.classes))
    ridge = shared.fit(features, labels, training.case_sizes, penalty=RIDGE_PENALTY)
    weight = np.mean([shared.weight, ridge.weight], axis=0)
    return LinearHead(weight, np.mean([shared.bias, ridge.bias], axis=0), shared.classes)


@dataclass(frozen=True)
class LocalHeads:
    """The local heads in a state folder, and the last backbone's features, which its later releases use again."""

    state: StateFolder
    base: BaseModelFolder

    def fit(
        self, version: str, network: nn.Module, training: DecodedImages, run_network: Callable[[], ModelOutputs]
    ) -> LinearHead:
        """Fit and save the local head of the release whose weights `network` has."""
        tensors = {name: tensor.cpu().contiguous().numpy() for name, tensor in network.state_dict().items()}
        weight, bias = (tensors.pop(name) for name in self.base.head_tensors)

        def compute_features() -> FloatArray:
            return run_network().features.numpy()

        inputs = (training.images.numpy(), *tensors.values())
        features = cached_array(self.state.local_heads, inputs, compute_features)
        return self._save(version, LinearHead.from_network(weight, bias, self.base.classes), features, training)

    def fit_if_missing(self, release: Path, load_training: Callable[[], DecodedImages]) -> bool:
        """Fit a fetched release's head from its ONNX model, as the aggregator offers it only once; False if not due."""
        description = read_description(release)
        version = description["version"]
        if local_head_path(self.state, version).is_file() or description["base"]["digest"] != self.base.digest:
            return False
        if Differences.between(read_checksums(release), hash_files(release)):
            raise ReleaseError(f"{release} is damaged", remedy="fetch the release again")
        logger.info("fitting the missing local head of %s, on the CPU", version)
        training = load_training()
        (weight, bias), features = read_head_and_features(release / MODEL_FILE, self.base, training.images.numpy())
        self._save(version, LinearHead.from_network(weight, bias, self.base.classes), features, training)
        return True

    def _save(self, version: str, shared: LinearHead, features: FloatArray, training: DecodedImages) -> LinearHead:
        head = fit_local_head(shared, features, training)
        LocalHead(version, head.tensors(self.base)).write(local_head_path(self.state, version))
        for path in sorted(self.state.local_heads.glob("*.npz"), key=lambda path: path.stat().st_mtime)[:-KEPT_HEADS]:
            path.unlink()
        return head
