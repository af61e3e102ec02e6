"""Membership inference by matching a candidate's gradients with the whitened change of the weights.

A vector is roughly a sum of its training images' gradients. After whitening these are nearly orthogonal, so a member's
gradient has a positive inner product with it. Matrices are whitened with K-FAC (arXiv 1503.05671). The attacker needs
the shared head, which is public, and some other labelled images.

It runs on the GPU, and at 224 px needs an estimated 10 GB there. `CUDA_VISIBLE_DEVICES=` chooses the CPU.

All constants but the larger dampings were chosen on vectors without noise, of 200 knee X-rays at 70 px.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from bench.privacy.membership import Array, standardise
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import Dinov2
from datavector.backbones.factory import build_model, preprocess
from datavector.data import DecodedImages
from datavector.training.augment import NUM_AUGMENTATION_PARAMS, augment_batch
from datavector.training.device import choose_device
from datavector.training.precision import autocast, training_dtype

DAMPINGS = (0.1, 1.0, 10.0)  # noise calls for the larger ones
CANDIDATE_VIEWS = 8
OUTSIDER_VIEWS = 2
BATCH_VIEWS = 64
MAX_POSITIONS = 200  # of a convolution's output; the earlier layers of a CNN would take gigabytes
MIN_COLUMN_NORM = 0.01  # as a share of the median
FLIP = 6  # index among the augmentation parameters

Change = Mapping[str, Tensor]
"""A difference of weights, by tensor name."""


class Part(StrEnum):
    """The tensors that an attack uses."""

    MATRICES = "matrices"
    UNNOISED = "biases and norms"
    HEAD = "head"


Scores = dict[tuple[Part, float], Array]
"""By part and damping, each candidate's score. Members should score higher."""


class Factors(NamedTuple):
    """A matrix's inputs and normalised output gradients, each of shape (images, all views' positions, width)."""

    inputs: Tensor
    gradients: Tensor


class Gradients(NamedTuple):
    """The gradients of some images: as factors for matrices, and of shape (images, width) for biases and norms."""

    matrices: dict[str, Factors]
    unnoised: dict[str, Tensor]


class GradientAttack:
    """Takes gradients at one model, and matches them with any changes.

    Args:
        offset: added to the start weights of `base`. Gradients match best halfway along the training.
        outsiders: images that are at no hospital, for the whitening.
    """

    def __init__(self, base: BaseModelFolder, offset: Change, outsiders: DecodedImages) -> None:
        torch.manual_seed(0)
        self.base = base
        self.device = choose_device("auto")
        self.model = build_model(base).eval().requires_grad_(False).to(self.device)
        if isinstance(self.model, Dinov2):
            self.model.patch_dropout = base.recipe.patch_dropout
            self.model.train()
        for name, change in offset.items():
            self.model.get_parameter(name).add_(change.to(self.device))
        one_hot = torch.eye(len(base.classes))
        self.residuals = (one_hot - one_hot[outsiders.labels].mean(dim=0)).to(self.device)
        self.outsiders = outsiders

    def score(self, candidates: DecodedImages, changes: Sequence[Change]) -> list[Scores]:
        """Score the candidates against each change. A part's score is the sum of its layers' standardised ones."""
        names = [name for name, change in changes[0].items() if change.any()]
        changes = [{name: change[name].to(self.device) for name in names} for change in changes]
        directions = self._whiten(names, changes)
        products = defaultdict(list)
        for matrices, unnoised in self._gradients(names, candidates, CANDIDATE_VIEWS):
            gradients = {name: (outputs.mT @ inputs).flatten(1) for name, (inputs, outputs) in matrices.items()}
            gradients[Part.UNNOISED] = torch.cat([*unnoised.values()], dim=1)
            for layer, gradient in gradients.items():
                products[layer].append((gradient @ directions[layer].T).cpu().double())

        labels = candidates.labels.numpy()
        scores: list[Scores] = [defaultdict(lambda: np.zeros(len(labels))) for _ in changes]
        for layer, batches in products.items():
            part = Part.HEAD if layer in self.base.head_tensors else Part.MATRICES
            part = Part.UNNOISED if layer is Part.UNNOISED else part
            by_damping = torch.cat(batches).T.reshape(len(DAMPINGS), len(changes), -1).numpy()
            for damping, by_change in zip(DAMPINGS, by_damping, strict=True):
                for totals, values in zip(scores, by_change, strict=True):
                    totals[part, damping] += standardise(values, labels)
        return [{key: standardise(values, labels) for key, values in totals.items()} for totals in scores]

    def _whiten(self, names: Sequence[str], changes: Sequence[Change]) -> dict[str, Tensor]:
        """Return for each matrix, and for all other tensors together, shape (dampings * changes, weights)."""
        batches = [*self._gradients(names, self.outsiders, OUTSIDER_VIEWS)]
        directions = {}
        for name in [*batches[0].matrices]:
            factors = Factors(*map(torch.cat, zip(*(batch.matrices.pop(name) for batch in batches), strict=True)))
            whitened = _whiten_matrices([change[name].flatten(1) for change in changes], factors)
            directions[name] = whitened.to(factors.inputs.dtype)
        unnoised = [[functional.normalize(change[name], dim=0) for name in batches[0].unnoised] for change in changes]
        rows = torch.stack([torch.cat([part * len(part) ** 0.5 for part in parts]) for parts in unnoised])
        gradients = torch.cat([torch.cat([*batch.unnoised.values()], dim=1) for batch in batches])
        return directions | {Part.UNNOISED: _whiten_rows(rows, gradients)}

    def _gradients(self, names: Sequence[str], images: DecodedImages, views: int) -> Iterator[Gradients]:
        """Yield the gradients of the true class's margin, batch by batch."""
        has_bfloat16 = self.device.type == "cpu" and torch.cpu.get_capabilities().get("avx512_bf16")
        dtype = training_dtype(self.device, self.base, "bfloat16" if has_bfloat16 else "auto")
        if dtype is torch.float16:  # Unscaled gradients would underflow, and so weaken the attack.
            dtype = torch.float32
        for batch in torch.split(torch.arange(len(images)), BATCH_VIEWS // views):
            pixels = self._draw_views(images.images[batch], views).requires_grad_()
            with (
                autocast(self.device, dtype),
                _Recorder({self.model.get_parameter(name): name for name in names}) as recorder,
            ):
                logits = self.model(pixels)
            margin = (logits * self.residuals[images.labels[batch]].repeat_interleave(views, dim=0)).sum()
            outputs = torch.autograd.grad(margin, [call.output for call in recorder.calls])
            gradients = Gradients({}, {})
            for call, output in zip(recorder.calls, outputs, strict=True):
                output = _by_position(output, is_image=call.is_image)
                output = functional.normalize(output.flatten(1)).reshape(len(batch), -1, output.shape[-1])
                if call.bias:
                    gradients.unnoised[call.bias] = output.float().sum(dim=1)
                if call.inputs is None:
                    continue
                inputs = call.inputs.reshape(len(batch), output.shape[1], -1)
                if call.is_norm:
                    gradients.unnoised[call.weight] = (inputs * output).float().sum(dim=1)
                else:
                    gradients.matrices[call.weight] = Factors(inputs.to(dtype), output.to(dtype))
            yield gradients

    def _draw_views(self, pixels: Tensor, views: int) -> Tensor:
        """Return mildly augmented, normalised copies of each image. If flips are allowed, half are flipped."""
        base = self.base
        pixels = pixels.to(self.device).repeat_interleave(views, dim=0)
        params = torch.rand(len(pixels), NUM_AUGMENTATION_PARAMS) - 0.5
        params[:, FLIP] = torch.arange(len(pixels)) % 2 - 0.5
        augmented = augment_batch(pixels, params.to(self.device), base.input.mirror, base.recipe.augmentation)
        return preprocess(augmented, base.input)


class _Call(NamedTuple):
    """A layer's forward pass.

    Attributes:
        weight, bias: the tensors' names; "" without a bias.
        inputs: what the weight multiplies, shape (views, positions, width); None if the weight is not attacked.
        is_image: the output has its channels before its positions.
    """

    weight: str
    bias: str
    inputs: Tensor | None
    output: Tensor
    is_norm: bool
    is_image: bool


class _Recorder(TorchFunctionMode):
    """Records the calls of the linear layers, convolutions and norms whose parameters are in `names`."""

    def __init__(self, names: Mapping[Tensor, str]) -> None:
        super().__init__()
        self.names = names
        self.calls: list[_Call] = []

    def __enter__(self) -> _Recorder:
        super().__enter__()
        return self

    def __torch_function__(self, function: Callable[..., Any], _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        output = function(*args, **kwargs)
        is_norm = function in (functional.layer_norm, functional.batch_norm)
        if not (is_norm or function in (functional.linear, functional.conv2d)):
            return output
        parameters = [value for value in (*args, *kwargs.values()) if isinstance(value, nn.Parameter)]
        if not parameters or parameters[0] not in self.names:
            return output
        weight, *bias = parameters
        is_image = function in (functional.conv2d, functional.batch_norm)
        inputs = args[0].detach()
        if is_norm:
            inputs = function(inputs, *args[1:], **kwargs | {"weight": None, "bias": None})
            inputs = _by_position(inputs, is_image=is_image)
        elif is_image:
            stride, padding, dilation, groups = args[3:]
            is_attacked = groups == 1 and output[0, 0].numel() <= MAX_POSITIONS
            inputs = functional.unfold(inputs, weight.shape[2:], dilation, padding, stride).mT if is_attacked else None
        bias_name = self.names.get(bias[0], "") if bias else ""
        self.calls.append(_Call(self.names[weight], bias_name, inputs, output, is_norm, is_image))
        return output.clone()  # the next layer may work in place


def _by_position(values: Tensor, *, is_image: bool) -> Tensor:
    """Reshape a layer's activations to (views, positions, width)."""
    return values.flatten(2).mT if is_image else values.reshape(len(values), -1, values.shape[-1])


def _whiten_matrices(changes: Sequence[Tensor], factors: Factors) -> Tensor:
    """Return, for each damping and change, the flat matrix whose inner product with a gradient is the whitened one."""
    inputs, gradients = (factor.flatten(0, 1).float() for factor in factors)
    left_correlations, left_scale = _correlations(gradients)
    right_correlations, right_scale = _correlations(inputs * (gradients / left_scale).norm(dim=1, keepdim=True))
    directions = []
    for damping in DAMPINGS:
        left, right = (_whitener(correlations, damping) for correlations in (left_correlations, right_correlations))
        for change in changes:  # Adam has already divided it by the scales
            damped = _damp_leading_directions(left @ change @ right.T)
            directions.append(((left / left_scale).T @ damped @ (right / right_scale)).flatten())
    return torch.stack(directions)


def _correlations(rows: Tensor) -> tuple[Tensor, Tensor]:
    """Return the columns' uncentred correlations, and their norms."""
    scale = _column_norms(rows)
    normalised = rows / scale
    return normalised.T @ normalised, scale


def _column_norms(rows: Tensor) -> Tensor:
    """Return the norms, with a floor: a unit that the outsiders hardly activate would dominate every score."""
    norms: Tensor = rows.norm(dim=0)
    return norms.clamp(min=MIN_COLUMN_NORM * norms[norms > 0].median())


def _whitener(correlations: Tensor, damping: float) -> Tensor:
    identity = torch.eye(len(correlations), device=correlations.device)
    factor = torch.linalg.cholesky(correlations + damping * identity)
    whitener: Tensor = torch.linalg.solve_triangular(factor, identity, upper=False)
    return whitener


def _damp_leading_directions(matrix: Tensor) -> Tensor:
    """Replace each singular value s with s / (s² + median²). The leading directions are common to all images."""
    if matrix.shape[0] > matrix.shape[1]:
        return _damp_leading_directions(matrix.T).T
    squares, axes = torch.linalg.eigh((matrix @ matrix.T).double())
    damped: Tensor = (axes / (squares + squares.median()).clamp(min=1e-30) @ axes.T).float() @ matrix
    return damped


def _whiten_rows(changes: Tensor, gradients: Tensor) -> Tensor:
    """Whiten changes (changes, weights) by the outsiders' gradients (images, weights), as `_whiten_matrices` does."""
    scale = _column_norms(gradients)
    normalised = gradients / scale
    gram = normalised @ normalised.T
    directions = []
    for damping in DAMPINGS:  # by the Woodbury identity, as there are far more weights than images
        damped_gram = gram + damping * gram.diagonal().mean() * torch.eye(len(gram), device=gram.device)
        directions.append(changes - torch.linalg.solve(damped_gram, normalised @ changes.T).T @ normalised)
    return torch.cat(directions) / scale
