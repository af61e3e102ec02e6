"""Membership inference by matching a candidate's gradients with the whitened change of the weights.

A vector is roughly a sum of its training images' gradients. After K-FAC whitening (arXiv 1503.05671) these are nearly
orthogonal, so a member's gradient has a positive inner product with it. The attacker needs a guess of the head that the
hospital trained against, and some other labelled images, but no pool.

The constants were chosen on the medium hospital of knee-sizes-0, at 70 px, with the recipe shared-head.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple, cast
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from bench.privacy.membership import Array, standardise
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import open_vector
from datavector.backbones.dinov2 import Dinov2
from datavector.backbones.factory import build_model, preprocess
from datavector.data import DecodedImages
from datavector.training.augment import NUM_AUGMENTATION_PARAMS, augment_batch

PROGRESS = 0.6  # gradients are taken this far along a vector; along a sum, divided by the root of its size
DAMPING = 0.1
CANDIDATE_VIEWS = 8
OUTSIDER_VIEWS = 2
BATCH_VIEWS = 64
FLIP = 6  # index among the augmentation parameters


class Factors(NamedTuple):
    """A linear layer's inputs and normalised output gradients, each of shape (images, all views' tokens, width)."""

    inputs: Tensor
    gradients: Tensor


class GradientAttack:
    """Scores candidates against a combination of vectors, given with their coefficients.

    Args:
        head: the guessed weight of the hospital's head.
        outsiders: images that are at no hospital, for the whitening.
    """

    def __init__(
        self, base: BaseModelFolder, vectors: Mapping[Path, float], head: Tensor, outsiders: DecodedImages
    ) -> None:
        torch.manual_seed(0)
        self.base = base
        self.model = cast(Dinov2, build_model(base).requires_grad_(False))
        changes = _read_changes(base, vectors)
        for name, change in changes.items():
            self.model.get_parameter(name).add_(change, alpha=PROGRESS / len(vectors) ** 0.5)
        self.model.get_parameter(f"{base.head}.weight").copy_(head)
        self.layers = [name for name, change in changes.items() if change.dim() == 2 and change.any()]
        one_hot = torch.eye(len(base.classes))
        self.residuals = one_hot - one_hot[outsiders.labels].mean(dim=0)
        self.directions = [
            _whiten(changes[name], Factors(*map(torch.cat, zip(*batches, strict=True))))
            for name, *batches in zip(self.layers, *self._factors(outsiders, OUTSIDER_VIEWS), strict=True)
        ]

    def score(self, candidates: DecodedImages) -> Array:
        """Return each candidate's inner products with the whitened change, standardised and summed over the layers."""
        batches = [
            [
                (gradients @ direction * inputs).sum(dim=(1, 2)).numpy()
                for direction, (inputs, gradients) in zip(self.directions, layers, strict=True)
            ]
            for layers in self._factors(candidates, CANDIDATE_VIEWS)
        ]
        labels = candidates.labels.numpy()
        return standardise(np.sum([standardise(layer, labels) for layer in np.hstack(batches)], axis=0), labels)

    def _factors(self, images: DecodedImages, views: int) -> Iterator[list[Factors]]:
        """Yield each layer's factors, batch by batch."""
        linear = functional.linear
        calls: dict[Tensor, tuple[Tensor, Tensor]] = {}  # input and output, by weight

        def record(inputs: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
            calls[weight] = inputs.detach(), linear(inputs, weight, bias).requires_grad_()
            return calls[weight][1]

        for batch in torch.split(torch.arange(len(images)), BATCH_VIEWS // views):
            tokens = self._draw_views(images.images[batch], views)
            with patch.object(functional, "linear", record):
                logits = self.model(tokens)
            margin = (logits * self.residuals[images.labels[batch]].repeat_interleave(views, dim=0)).sum()
            inputs, outputs = zip(*(calls[self.model.get_parameter(name)] for name in self.layers), strict=True)
            shape = len(batch), views * tokens.shape[1], -1
            yield [
                Factors(layer_inputs.reshape(shape), functional.normalize(gradients.flatten(1)).reshape(shape))
                for layer_inputs, gradients in zip(inputs, torch.autograd.grad(margin, outputs), strict=True)
            ]

    def _draw_views(self, pixels: Tensor, views: int) -> Tensor:
        """Return the tokens of augmented images. As patch dropout would, two views each get half of one's patches."""
        base = self.base
        pixels = pixels.repeat_interleave(views // 2, dim=0)
        params = torch.rand(len(pixels), NUM_AUGMENTATION_PARAMS) - 0.5
        params[:, FLIP] = torch.arange(len(pixels)) % 2 - 0.5
        augmented = augment_batch(pixels, params, base.input.mirror, base.recipe.augmentation)
        tokens = self.model.embed(preprocess(augmented, base.input))
        patches = tokens.shape[1] - 1
        halves = 1 + torch.rand(len(tokens), patches).argsort()[:, patches % 2 :].reshape(len(tokens), 2, -1)
        with_class_token = functional.pad(halves, (1, 0))
        return tokens[torch.arange(len(tokens))[:, None, None], with_class_token].flatten(0, 1)


def _read_changes(base: BaseModelFolder, vectors: Mapping[Path, float]) -> dict[str, Tensor]:
    changes = {spec.name: torch.zeros(spec.shape) for spec in base.trainable_layout.tensors}
    for path, coefficient in vectors.items():
        with open_vector(path, base) as vector:
            for name in changes.keys() - base.head_tensors:
                changes[name] += coefficient * torch.from_numpy(vector.read(name))
    return changes


def _whiten(change: Tensor, factors: Factors) -> Tensor:
    """Return the matrix whose inner product with a gradient is that of both after whitening."""
    inputs, gradients = (factor.flatten(0, 1) for factor in factors)
    left, left_scale = _whitener(gradients)
    right, right_scale = _whitener(inputs * (gradients / left_scale).square().sum(dim=1, keepdim=True).sqrt())
    # Adam has already divided the change by the scales. Its leading directions are common to all images.
    outputs, values, axes = torch.linalg.svd(left @ change @ right.T, full_matrices=False)
    damped: Tensor = outputs * (values / (values**2 + values.median() ** 2)) @ axes
    return (left / left_scale).T @ damped @ (right / right_scale)


def _whitener(rows: Tensor) -> tuple[Tensor, Tensor]:
    """Return the inverse Cholesky factor of the columns' damped correlations, and the columns' norms."""
    scale = rows.square().sum(dim=0).sqrt().clamp(min=1e-12)
    normalised = rows / scale
    identity = torch.eye(len(scale))
    factor = torch.linalg.cholesky(normalised.T @ normalised + DAMPING * identity)
    return torch.linalg.solve_triangular(factor, identity, upper=False), scale
