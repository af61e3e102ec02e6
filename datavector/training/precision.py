"""The floating-point types of training and of forward passes. Weights and vectors are always float32.

Evaluation results, which enter signed reports, use none of these: they are computed in float32, as releases are served.
"""

import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.errors import UsageError
from datavector.training.settings import Precision

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}


def training_dtype(device: torch.device, base: BaseModelFolder, precision: Precision = "auto") -> torch.dtype:
    """Return the type in which the device trains `base`: that of the setting `training.precision`, or else its fastest.

    A CPU with bfloat16 instructions uses them only for DINOv2, the one network with which that is measured.
    Apple's GPUs gain little from half precision.
    """
    if precision == "float16" and device.type == "mps":  # Its fused AdamW would apply overflowed gradients.
        raise UsageError("Apple's GPUs cannot train in float16", remedy="set training.precision to auto or bfloat16")
    if precision != "auto":
        return DTYPES[precision]
    if device.type == "cuda":  # GPUs before Ampere only emulate bfloat16, which is slow.
        return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float16
    if device.type == "cpu" and base.architecture in DINOV2_CONFIGS and torch.cpu.get_capabilities().get("avx512_bf16"):
        return torch.bfloat16
    return torch.float32


def feature_dtype(device: torch.device, base: BaseModelFolder, precision: Precision) -> torch.dtype:
    """Return the type of the forward passes for a hospital's own head, and in simulations.

    Only a CPU needs bfloat16 for them, which is three times as fast there. On a GPU they take seconds in float32.
    """
    is_bfloat16_cpu = device.type == "cpu" and training_dtype(device, base, precision) is torch.bfloat16
    return torch.bfloat16 if is_bfloat16_cpu else torch.float32


def autocast(device: torch.device, dtype: torch.dtype) -> torch.autocast:
    """Return a mixed-precision context, which is disabled for float32."""
    if dtype is torch.float32:  # MPS warns about that type even if the context is disabled.
        return torch.autocast(device.type, enabled=False)
    return torch.autocast(device.type, dtype)
