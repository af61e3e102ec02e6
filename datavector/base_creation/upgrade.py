"""`datavector base upgrade`: create the successor of a retired base model (`datavector.artifacts.base_formats`).

The successor has the same backbone, classes, preprocessing and reference set. Its shared head and its recipe are new.
"""

import re
from pathlib import Path
from typing import Unpack

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.layer_scale import scaled_layers
from datavector.artifacts.reference_images import load_reference
from datavector.artifacts.training_recipe import RecipeOptions
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.backbones.factory import build_model, instantiate
from datavector.base_creation.create_and_warm_start import work_folder
from datavector.base_creation.create_base import Backbone, save_backbone
from datavector.base_creation.load_pretrained import load_pretrained
from datavector.base_creation.noise_level import calibrate_batchnorm
from datavector.base_creation.pretrained import find_weights
from datavector.base_creation.trace_base_model import OPSET, write_graph
from datavector.base_creation.warm_start import warm_start_base
from datavector.errors import UsageError
from datavector.training.device import choose_device
from datavector.training.settings import DeviceName

REPOSITORY_URL = re.compile(r"https://huggingface\.co/(.+)/tree/(.+)")  # as `Origin.source` records a repository


def upgrade_base(
    retired: BaseModelFolder,
    output: Path,
    *,
    name: str | None = None,
    weights: Path | str | None = None,
    opset: int = OPSET,
    device: DeviceName = "auto",
    **options: Unpack[RecipeOptions],
) -> BaseModelFolder:
    """Create the successor and its ONNX graph in the folder `output`.

    Args:
        name: the name by which merge policies refer to it. Default: the retired model's, followed by "-v2".
        weights: the pretrained weights, if LayerScale is folded into the retired model's; as for `create_base`.
            Default: the repository that they came from.
    """
    if not retired.is_retired:
        raise UsageError(f"the base model in {retired.path} needs no upgrade", remedy="go on using it")
    if output.resolve() == retired.path.resolve():
        raise UsageError(f"{output} holds the retired base model", remedy="give another folder as --output")
    name = name or f"{retired.name}-v2"
    if name == retired.name:
        raise UsageError(f"the retired base model is already named {name}", remedy="give another --name")
    chosen_device = choose_device(device)
    reference = load_reference(retired)
    backbone = _load_backbone(retired, weights)
    if reference is None:
        base = save_backbone(output, backbone, retired.classes, options, name=name, seed=0)
    else:
        with work_folder(output) as folder:
            initial = save_backbone(Path(folder), backbone, retired.classes, options, name=name, seed=0)
            base = warm_start_base(initial, reference, output, device=chosen_device)
    write_graph(base, build_model(base), opset=opset)
    return base


def _load_backbone(retired: BaseModelFolder, weights: Path | str | None) -> Backbone:
    if retired.architecture in DINOV2_CONFIGS and not scaled_layers(retired.layout.by_name):
        return _load_unfolded_dinov2(retired, weights)
    if weights is not None:
        raise UsageError(f"the successor of {retired.name} keeps its weights", remedy="omit --weights")
    network = build_model(retired)
    if not (retired.pretrained or retired.reference_summary or retired.timm):  # its statistics were never computed
        calibrate_batchnorm(network, retired.input)
    return Backbone(retired.architecture, network, retired.input, retired.origin, retired.pretrained, retired.timm)


def _load_unfolded_dinov2(retired: BaseModelFolder, weights: Path | str | None) -> Backbone:
    """Load the pretrained weights again, because folded ones would train badly; see `layer_scale`."""
    repository = REPOSITORY_URL.fullmatch(retired.origin.source)
    if weights is None and repository is None:
        raise UsageError(
            f"{retired.name} has LayerScale folded into its weights, so its successor needs the pretrained ones",
            remedy=f"give --weights with {retired.origin.source or 'those that it was created from'}",
        )
    source = weights or REPOSITORY_URL.sub(r"\1@\2", retired.origin.source)
    pretrained = find_weights(retired.architecture, source, retired.origin.licence)
    network = instantiate(retired.architecture, len(retired.classes), retired.input.size)
    sha256 = ""
    if pretrained.file is not None:
        checkpoint = pretrained.open_checkpoint()
        load_pretrained(network, checkpoint, retired.architecture, retired.head_tensors)
        sha256 = checkpoint.sha256()
    return Backbone(retired.architecture, network, retired.input, pretrained.origin, sha256)
