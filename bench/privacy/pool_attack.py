"""Membership inference with a pool of labelled candidates, linked by patient, that includes all members.

The gradients of a late block's output layers are nearly combinations of the head's rows, so the leading singular
vectors of these layers' change span the head that the hospital trained against. The attack relaxes membership to a
weight between 0 and 1, fits the head that these weights would give, and moves them until that head lies in the span.

Its constants were chosen on the medium hospital of knee-sizes-0, at 70 px, with the recipe all-dimensions.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor
from torch.nn import functional

from bench.privacy.membership import Array, Sample
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.layer_scale import SCALED_LAYERS
from datavector.artifacts.vector import open_vector
from datavector.backbones.dinov2 import BLOCK_NAME, DINOV2_CONFIGS, FINAL_NORM
from datavector.head.ridge import FeatureStatistics

BLOCKS = 2  # the last uploaded ones
SOFT_RANK = 150  # the singular vector that counts half
STEPS = 30
LEARNING_RATE = 0.2
MOMENT_PENALTY = 1e-3  # keeps the multipliers of `match_statistics` finite


def output_span(base: BaseModelFolder, coefficients: Mapping[Path, float]) -> Tensor:
    """Return a soft projector, shape (width, width), onto the outputs that a combination of vectors changes most."""
    projectors = []
    with ExitStack() as stack:
        pretrained = stack.enter_context(base.open())
        files = [(stack.enter_context(open_vector(path, base)), factor) for path, factor in coefficients.items()]
        uploaded_blocks = DINOV2_CONFIGS[base.architecture].blocks - base.has_local_layers
        for block in map(BLOCK_NAME.format, range(uploaded_blocks - BLOCKS, uploaded_blocks)):
            for scale, layer in SCALED_LAYERS.items():
                # Adam removes the size of the factors between a layer and the head, but not their sign.
                signs = np.sign(pretrained.read(f"{FINAL_NORM}.weight") * pretrained.read(f"{block}.{scale}"))
                change = sum(factor * file.read(f"{block}.{layer}.weight") for file, factor in files)
                directions, values, _ = np.linalg.svd(signs[:, None] * change, full_matrices=False)
                projectors.append(directions * (values**2 / (values**2 + values[SOFT_RANK] ** 2)) @ directions.T)
    return _tensor(np.mean(projectors, axis=0))


@dataclass(frozen=True)
class HeadAttack:
    """Searches for the images whose ridge head lies in a span.

    Attributes:
        span: from `output_span`.
        class_counts: as the hospital announces them.
        prior: the weight of the base model's head.
        penalty: of the ridge head that the attacker assumes.
        dimensions: if not 0, that head is fitted on so many principal components, without a penalty.
    """

    span: Tensor
    class_counts: Array
    prior: Array
    penalty: float
    dimensions: int = 0

    def score_pool(self, pool: Sample) -> Array:
        """Return for each candidate how much the log-odds of its patient's membership have risen."""
        names, patients = np.unique(pool.patients, return_inverse=True)
        log_odds = torch.zeros(len(names), requires_grad=True)
        optimizer = torch.optim.Adam([log_odds], LEARNING_RATE, maximize=True)
        for _ in range(STEPS):
            weights = self._memberships(log_odds[patients])
            (log_odds.grad,) = torch.autograd.grad(self._overlap(pool, weights), log_odds)
            optimizer.step()
        return log_odds.detach().double().numpy()[patients]

    def recover_head(self, pool: Sample) -> Tensor:
        """Return the weight of the head that `score_pool` arrives at, with zeros for the hospital's missing classes."""
        weight = torch.zeros(self.prior.shape)
        weight[self.class_counts > 0] = self._fit_head(pool, self._memberships(_tensor(self.score_pool(pool))))
        return weight

    def score_singly(self, candidates: Sample, population: Sample) -> Array:
        """Score each candidate without the others: by how far it would turn the population's head into the span."""
        weights = torch.zeros(len(candidates.labels), requires_grad=True)
        all_weights = torch.cat([weights, torch.ones(len(population.labels))])
        (gradient,) = torch.autograd.grad(self._overlap(candidates + population, all_weights), weights)
        return gradient.double().numpy()

    def _memberships(self, log_odds: Tensor) -> Tensor:
        return torch.sigmoid(log_odds + torch.logit(_tensor(self.class_counts.sum() / len(log_odds))))

    def _overlap(self, sample: Sample, weights: Tensor) -> Tensor:
        """The fraction of the head's squared norm that lies in the span, summed over class token and patch tokens."""
        halves = self._fit_head(sample, weights).reshape(-1, 2, len(self.span))
        return (((halves @ self.span) * halves).sum(dim=(0, 2)) / halves.square().sum(dim=(0, 2))).sum()

    def _fit_head(self, sample: Sample, weights: Tensor) -> Tensor:
        """`solve_ridge_head` for weighted images, differentiably and up to its scale."""
        classes = np.flatnonzero(self.class_counts)
        features = _tensor(sample.features)
        one_hot = _tensor(sample.labels[:, None] == classes)
        counts = _tensor(self.class_counts[classes])
        weights = weights * (one_hot @ (counts / (weights @ one_hot)))
        means = (one_hot.T * weights) @ features / counts[:, None]
        residuals = features - one_hot @ means
        cross_covariance = (means - means.mean(dim=0)) / len(classes)
        covariance = (residuals.T * weights) @ residuals / counts.sum()
        covariance = covariance + len(classes) * cross_covariance.T @ cross_covariance
        if self.dimensions:
            centred = features - weights @ features / counts.sum()
            basis = _principal_components((centred.T * weights) @ centred, self.dimensions)
            projected: Tensor = torch.linalg.solve(basis.T @ covariance @ basis, cross_covariance @ basis, left=False)
            return projected @ basis.T
        prior = _tensor(self.prior[classes] - self.prior[classes].mean(axis=0))
        prior = prior * ((prior * cross_covariance).sum() / (prior @ covariance * prior).sum()).clamp(min=0)
        ridge = self.penalty * covariance.diagonal().mean() * torch.eye(len(covariance))
        head: Tensor = prior + torch.linalg.solve(covariance + ridge, cross_covariance - prior @ covariance, left=False)
        return head


def _principal_components(scatter: Tensor, count: int) -> Tensor:
    """Return them as columns. Subspace iteration gives the gradient, which `eigh` would make unstable."""
    basis: Tensor = torch.linalg.eigh(scatter.detach()).eigenvectors[:, -count:]
    for _ in range(3):
        basis = torch.linalg.qr(scatter @ basis).Q
    return basis


def match_statistics(pool: Sample, statistics: FeatureStatistics, log_odds: Array) -> Array:
    """Return the log-odds nearest to `log_odds` under which the pool's expected feature statistics are these.

    Args:
        pool: in the projection of the statistics.
    """
    upper = np.triu_indices(statistics.dimensions)
    one_hot = (pool.labels[:, None] == np.arange(len(statistics.counts))) & (statistics.counts > 0)
    features = pool.features * one_hot.any(axis=1, keepdims=True)
    sums = (one_hot[:, :, None] * features[:, None]).reshape(len(features), -1)
    image_moments = np.hstack([one_hot, sums, features[:, upper[0]] * features[:, upper[1]]])
    observed = np.concatenate([statistics.counts, statistics.sums.ravel(), statistics.second[upper]])

    _, first_images, patients = np.unique(pool.patients, return_index=True, return_inverse=True)
    moments = np.zeros((len(first_images), len(observed)))
    np.add.at(moments, patients, image_moments)
    directions, values, axes = np.linalg.svd(moments, full_matrices=False)
    is_used = values > 1e-8 * values[0]
    whitened = _tensor(directions[:, is_used])
    target = _tensor(axes[is_used] @ observed / values[is_used])

    # The dual of minimising the KL divergence under the moments' constraints.
    prior = _tensor(log_odds[first_images])
    multipliers = torch.zeros(len(target), requires_grad=True)
    optimizer = torch.optim.LBFGS([multipliers], max_iter=100, line_search_fn="strong_wolfe")

    def evaluate() -> Tensor:
        loss = functional.softplus(prior + whitened @ multipliers).sum() - target @ multipliers
        loss = loss + MOMENT_PENALTY * multipliers.square().sum()
        (multipliers.grad,) = torch.autograd.grad(loss, multipliers)
        return loss.detach()

    optimizer.step(evaluate)
    return (prior + whitened @ multipliers).detach().double().numpy()[patients]


def _tensor(values: ArrayLike) -> Tensor:
    return torch.tensor(np.asarray(values), dtype=torch.float32)
