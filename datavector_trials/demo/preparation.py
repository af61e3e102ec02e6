"""What the aggregator's team prepares before hospitals train: the base model and the merge policy."""

import io
from collections.abc import Sequence
from contextlib import redirect_stdout

from aggregator.embedded.start_kit import policy_document
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.backbones.efficientnet_lite import EFFICIENTNET_LITE0
from datavector.backbones.factory import DEFAULT
from datavector.base_creation.create_and_warm_start import create_and_warm_start
from datavector.base_creation.pretrained import find_weights
from datavector.data.index.manifest import write_manifest
from datavector.errors import BaseModelError
from datavector_trials.demo.images.lesions import LABELS
from datavector_trials.demo.options import DemoOptions
from datavector_trials.demo.sources import DemoImages
from datavector_trials.demo.steps import print_detail

DINOV2_INPUT_PIXELS = 56  # DINOv2 then sees 16 patches instead of 256
ABOUT = {
    "purpose": "A demonstration on one machine, not for use with patients. All images are synthetic.",
    "critical": "melanoma",
    "site": "synthetic, like those of the hospitals",
}


def create_base_model(options: DemoOptions, images: DemoImages) -> BaseModelFolder:
    """Create the base model from a pretrained network, and from the aggregator's images."""
    folder = options.output
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "classes.txt").write_text("".join(f"{label}\n" for label in LABELS), encoding="utf-8")
    manifest = folder / "site.csv"
    write_manifest(manifest, images.reference, folder=folder)

    architecture = options.architecture or _default_architecture()
    with (folder / "base.log").open("w", encoding="utf-8") as log, redirect_stdout(log):
        base = create_and_warm_start(
            folder / "base",
            architecture=architecture,
            weights=options.weights,
            size=DINOV2_INPUT_PIXELS if architecture in DINOV2_CONFIGS else None,
            classes=folder / "classes.txt",
            images=manifest,
            epochs=options.epochs,
            noise=options.noise,
            seed=options.seed,
            device=options.device,
            mirror="both",  # a flipped lesion keeps its class
        )
    network = f"pretrained {architecture} at {base.input.size} pixels"
    print_detail(f"Base model: {network}, with a head from the aggregator's images")
    return base


def _default_architecture() -> str:
    """Return the default architecture or, if its weights cannot be downloaded, one whose weights are installed."""
    try:
        with redirect_stdout(io.StringIO()):  # base.log gets the same message
            find_weights(DEFAULT, None)
    except BaseModelError as error:
        print_detail(f"{error.message}\nUsing {EFFICIENTNET_LITE0} instead, which needs no download but is weaker")
        return EFFICIENTNET_LITE0
    return DEFAULT


def merge_policy(options: DemoOptions, base: BaseModelFolder, hospitals: Sequence[str]) -> dict[str, object]:
    """Return the aggregator's MergePolicy."""
    return policy_document("demo", base.name, hospitals, about=ABOUT, method={"name": options.method})
