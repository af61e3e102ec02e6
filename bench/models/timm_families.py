"""Which timm families train, merge and export: `python -m bench.models.timm_families [NAME ...]`.

Each family gets a small member with random weights. Two hospitals train it for two steps, their vectors are merged, and
ONNX Runtime's features for the merged weights are compared with torch's. A family that fails prints its error.
"""

import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.timm_spec import TIMM_PREFIX, ModelArguments
from datavector.artifacts.vector import write_vector
from datavector.backbones.factory import build_model, load_weights
from datavector.base_creation.create_base import create_base
from datavector.base_creation.trace_base_model import write_graph
from datavector.data import DecodedImages, ImageRecord
from datavector.errors import DataVectorError
from datavector.merge import MergeInput, merge_vector_files
from datavector.release.graph.onnx_graph import extract_features
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train

CLASSES = ("dark", "bright")
IMAGES_PER_HOSPITAL = 12
SETTINGS = TrainSettings(epochs=1, batch_size=6, device="cpu")
MAX_RELATIVE_ERROR = 1e-4


@dataclass(frozen=True)
class Member:
    """A small member of a family: its name in timm, input size and model arguments."""

    name: str
    size: int = 64
    arguments: ModelArguments = field(default_factory=dict)


FAMILIES = {
    "ConvNeXt": Member("convnext_atto"),
    "Swin": Member("swin_tiny_patch4_window7_224", arguments={"embed_dim": 24, "window_size": 4}),
    "EVA-02": Member("eva02_tiny_patch14_224", 56, {"depth": 3}),
    "ViT-registers-SwiGLU": Member(
        "vit_giant_patch14_reg4_dinov2", 56, {"depth": 3, "embed_dim": 96, "num_heads": 3, "global_pool": ""}
    ),
    "DINOv3": Member("vit_small_patch16_dinov3", arguments={"depth": 2}),
    "SigLIP": Member("vit_base_patch16_siglip_224", arguments={"depth": 3, "embed_dim": 96, "num_heads": 3}),
    "BEiT": Member("beit_base_patch16_224", arguments={"depth": 3, "embed_dim": 96, "num_heads": 3}),
    "DeiT-distilled": Member("deit_tiny_distilled_patch16_224", arguments={"depth": 3}),
    "MobileNetV3": Member("tf_mobilenetv3_small_075"),
    "RegNet": Member("regnety_002"),
    "NFNet": Member("test_nfnet"),
    "EfficientNet": Member("test_efficientnet"),
    "LeViT": Member("levit_128s"),
}


def synthetic_images(seed: int, size: int) -> DecodedImages:
    """Generate dark and bright noise."""
    labels = torch.arange(IMAGES_PER_HOSPITAL) % len(CLASSES)
    noise = torch.randint(128, (len(labels), 3, size, size), generator=torch.Generator().manual_seed(seed))
    pixels = (noise + 100 * labels[:, None, None, None]).to(torch.uint8)
    records = tuple(ImageRecord(Path(f"{index}.png"), (CLASSES[label],)) for index, label in enumerate(labels.tolist()))
    return DecodedImages(pixels, labels, records, ())


def train_vector(base: BaseModelFolder, seed: int, folder: Path) -> MergeInput:
    result = train(base, synthetic_images(seed, base.input.size), None, SETTINGS, folder)
    write_vector(folder / "vector", base, result.tensors(base), bytes([seed]))
    return MergeInput(folder / "vector")


def relative_error(actual: np.ndarray, expected: np.ndarray) -> float:
    return float(np.abs(actual - expected).max() / np.abs(expected).max())


def run_family(member: Member, folder: Path) -> str:
    """Create, train, merge and export one model, and describe the outcome."""
    stage = "create"
    try:
        base = create_base(
            folder / "base",
            architecture=TIMM_PREFIX + member.name,
            classes=CLASSES,
            weights="random",
            size=member.size,
            model_args=member.arguments,
        )
        stage = "train"
        vectors = [train_vector(base, seed, folder / f"hospital-{seed}") for seed in range(2)]
        stage = "merge"
        merged = folder / "merged.safetensors"
        merge_vector_files(base, vectors, base.recipe.method, {}, merged)
        stage = "export"
        network = build_model(base)
        write_graph(base, network)
        images = synthetic_images(2, member.size).images
        onnx_features = extract_features(base, merged, images.permute(0, 2, 3, 1).numpy())
    except DataVectorError as error:
        return f"fails to {stage}: {error}"

    base_features = run_inference(network, base, images).features.numpy()
    load_weights(network, base, merged)
    torch_features = run_inference(network, base, images).features.numpy()
    parity = relative_error(onnx_features, torch_features)
    change = relative_error(base_features, torch_features)  # the control: it must be far larger than `parity`
    verdict = "ok" if parity < min(MAX_RELATIVE_ERROR, change / 10) else "NO PARITY"
    return f"{verdict}: ONNX differs from torch by {parity:.1e}, and merging changed the features by {change:.1e}"


def main() -> None:
    """Run the named families, or any architectures of timm; by default all of FAMILIES."""
    for name in sys.argv[1:] or FAMILIES:
        member = FAMILIES.get(name, Member(name))
        with tempfile.TemporaryDirectory() as folder:
            print(f"{name} ({member.name}): {run_family(member, Path(folder))}", flush=True)


if __name__ == "__main__":
    main()
