"""A classifier on a timm backbone: build it from an untrusted description, and verify it against probes.

timm is an optional dependency, so it is imported only when a network is built.

Tests: tests/datavector/backbones/test_timm.py.
"""

import difflib
import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from datavector.artifacts.timm_spec import TIMM_PREFIX, ModelArguments, TimmSpec
from datavector.backbones.timm_arguments import MLP_LAYER, NORM_EPS, parse_architecture, require_allowed
from datavector.errors import UsageError
from datavector.utils.extras import requires_extra

MAX_PARAMETERS = 2**29  # 2 GiB of float32, the most that an ONNX file holds
NUM_PROBES = 2
FEATURES_PER_PROBE = 64
PROBE_TOLERANCE = 1e-3  # of the relative L2 error; float32 rounding causes about 1e-6


class TimmClassifier(nn.Module):
    """A timm model without its classifier, followed by a linear head. It maps normalised images to logits.

    Args:
        backbone: a timm model with `num_classes=0`.
        size: side of the input images, in pixels.
        in_chans: 1 if the backbone takes greyscale images, otherwise 3.
    """

    def __init__(self, backbone: nn.Module, num_classes: int, size: int, in_chans: int) -> None:
        super().__init__()
        self.backbone: Any = backbone.eval()
        self.size = size
        self.in_chans = in_chans
        with torch.no_grad():
            num_features = self.features(probe_images(1, size)).shape[1]
        self.head = nn.Linear(num_features, num_classes)

    def features(self, images: torch.Tensor) -> torch.Tensor:
        """Return the head's input, shape (images, features).

        For a transformer without pooling, this is the class token and the mean patch token, concatenated.
        """
        if self.in_chans == 1:
            images = images.mean(dim=1, keepdim=True)
        output: torch.Tensor = self.backbone(images)
        if output.dim() == 2:
            return output
        if output.dim() != 3 or getattr(self.backbone, "cls_token", None) is None:
            raise ValueError("it has neither global pooling nor a class token")
        patch_tokens = output[:, self.backbone.num_prefix_tokens :]
        return torch.cat([output[:, 0], patch_tokens.mean(dim=1)], dim=1)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(self.features(images))
        return logits

    def set_patch_dropout(self, fraction: float) -> None:
        """Drop this fraction of the patches in training mode. Only a plain vision transformer does so."""
        if fraction and is_plain_vit(self.backbone):
            num_prefix_tokens = self.backbone.num_prefix_tokens
            patch_dropout = import_timm().layers.PatchDropout(fraction, num_prefix_tokens=num_prefix_tokens)
            self.backbone.patch_drop = patch_dropout.train(self.training)

    def count_groups_above(self) -> dict[str, int]:
        """Count the layer groups between each backbone parameter and the head, for layer-wise learning rate decay.

        The groups are timm's own, as in `timm.optim.param_groups_layer_decay`. A model without any is one group.
        """
        matcher = self.backbone.group_matcher(coarse=False) if hasattr(self.backbone, "group_matcher") else {}
        group_by_name: dict[str, int] = import_timm().models.group_parameters(self.backbone, matcher, reverse=True)
        last_group = max(group_by_name.values())
        return {f"backbone.{name}": last_group - group for name, group in group_by_name.items()}


def import_timm() -> ModuleType:
    """Import timm, or raise a UsageError that names the extra."""
    with requires_extra("timm", "timm architectures need the package timm, which is not installed"):
        import timm
    module: ModuleType = timm
    return module


def is_plain_vit(backbone: nn.Module) -> bool:
    """Return True for timm's `VisionTransformer`, the class of ViT, DeiT, DINOv2, CLIP and SigLIP."""
    return isinstance(backbone, import_timm().models.VisionTransformer)


def require_known(architecture: str, created_with: str = "") -> str:
    """Return the name under which the installed timm has registered the architecture timm/NAME.

    Args:
        created_with: the version of timm that created the base model; "" for a new base model.
    """
    name, _ = parse_architecture(architecture)
    timm = import_timm()
    if timm.is_model(name):
        return name
    if created_with:
        remedy = install_remedy(created_with)
    else:
        closest = difflib.get_close_matches(name, timm.list_models(), n=1, cutoff=0)[0]
        remedy = f"did you mean {TIMM_PREFIX + closest!r}? A newer timm may have more architectures"
    raise UsageError(f"timm {timm.__version__} has no architecture {name!r}", remedy=remedy)


def create_classifier(
    architecture: str,
    arguments: ModelArguments,
    num_classes: int,
    size: int,
    *,
    seed: int = 0,
    created_with: str = "",
) -> TimmClassifier:
    """Create a classifier with random weights that depend only on `seed`. Nothing is read or downloaded.

    This is the only caller of `timm.create_model`, and it trusts none of its arguments.

    Args:
        arguments: keyword arguments of the timm model; see `ALLOWED_ARGUMENTS`.
        created_with: the version of timm that created the base model; "" for a new base model.

    Raises:
        UsageError: timm is missing, the name or an argument is not allowed, or timm cannot build the network.
    """
    require_allowed(arguments)
    name = require_known(architecture, created_with)
    timm = import_timm()
    keywords = {key: value for key, value in arguments.items() if key != NORM_EPS}
    if MLP_LAYER in keywords:
        keywords[MLP_LAYER] = getattr(timm.layers, keywords[MLP_LAYER])
    try:
        with torch.random.fork_rng(devices=[]), _limit_parameters(architecture):
            torch.default_generator.manual_seed(seed)
            backbone = timm.create_model(name, pretrained=False, num_classes=0, **keywords)
            network = TimmClassifier(backbone, num_classes, size, arguments.get("in_chans", 3))
    except UsageError:
        raise
    except Exception as error:  # timm's models reject arguments and sizes with many types, including AssertionError
        detail = " ".join(str(error).split())[:200]
        raise UsageError(
            f"timm {timm.__version__} cannot build {name} for {size} pixels with the arguments {dict(arguments)} "
            f"({type(error).__name__}: {detail})",
            remedy=install_remedy(created_with) if created_with else "omit --size, or check the model's arguments",
        ) from error
    for module in network.modules():
        if isinstance(module, nn.LayerNorm):
            module.eps = arguments.get(NORM_EPS, module.eps)
    return network.eval()


@contextmanager
def _limit_parameters(architecture: str) -> Iterator[None]:
    """Stop this thread's construction of a network at MAX_PARAMETERS, before it exhausts the memory."""
    thread = threading.get_ident()
    num_parameters = 0

    def count(_module: nn.Module, _name: str, parameter: nn.Parameter) -> None:
        nonlocal num_parameters
        if threading.get_ident() != thread:
            return
        num_parameters += parameter.numel()
        if num_parameters > MAX_PARAMETERS:
            raise UsageError(
                f"{architecture} has more than {MAX_PARAMETERS:,} parameters, the most that an ONNX file holds",
                remedy="create the base model with a smaller architecture",
            )

    with register_module_parameter_registration_hook(count):
        yield


def probe_images(count: int, size: int) -> torch.Tensor:
    """Return normalised synthetic images, shape (count, 3, size, size): a different chirp in every channel.

    Stored base models depend on this formula. It uses no random numbers, which could change with torch's version.
    """
    axis = torch.linspace(0, 1, size, dtype=torch.float64)
    x, y = axis[None, :], axis[:, None]
    channels = [
        torch.sin((5 + 3 * index) * x * (1 + y) + index) + torch.cos((40 - index) * y * y + 2 * index * x)
        for index in range(3 * count)
    ]
    return torch.stack(channels).reshape(count, 3, size, size).float()


@torch.no_grad()
def compute_probe_features(network: TimmClassifier) -> tuple[float, ...]:
    """Return evenly spaced features of the probe images, to six digits. The network must be on the CPU."""
    features = network.eval().features(probe_images(NUM_PROBES, network.size))
    stride = math.ceil(features.shape[1] / FEATURES_PER_PROBE)
    return tuple(float(f"{value:.6g}") for value in features[:, ::stride].flatten().tolist())


def verify_probes(network: TimmClassifier, spec: TimmSpec) -> None:
    """Check that a rebuilt network, with the base model's weights, computes the recorded features.

    Equal tensor shapes are not enough: another version of timm may use another activation, padding or pooling.

    Raises:
        UsageError: the features differ.
    """
    expected = spec.probe_features
    actual = compute_probe_features(network)
    error = math.dist(actual, expected) if len(actual) == len(expected) else math.inf
    scale = math.hypot(*expected)
    if not error <= PROBE_TOLERANCE * scale < math.inf:
        relative_error = error / scale if scale else math.inf
        raise UsageError(
            f"timm {import_timm().__version__} builds another network than timm {spec.version} did: the features of "
            f"the probe images differ by {relative_error:.1e}, and rounding explains at most {PROBE_TOLERANCE:.0e}",
            remedy=install_remedy(spec.version),
        )


def install_remedy(version: str) -> str:
    """Return the advice for a base model that the installed timm cannot rebuild."""
    return f"install the version that created the base model: pip install 'timm=={version}'"
