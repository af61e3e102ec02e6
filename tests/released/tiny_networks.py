"""Tiny dimensions for the networks of any release. As a program, it runs today's `datavector` with them."""

import re
import runpy
import shutil
import sys
from pathlib import Path

DINOV2 = "dinov2_micro"
DIMENSIONS = {"width": 12, "blocks": 5, "heads": 2}
MOBILENET = "mobilenet_v3_small"  # for the releases before DINOv2, which had no default


def shrink_mobilenet():
    from torchvision.models import mobilenetv3

    block = mobilenetv3.InvertedResidualConfig(8, 3, 16, 8, True, "RE", 2, 1, width_mult=1)
    mobilenetv3._mobilenet_v3_conf = lambda *_, **__: ([block], 32)


def patch_checkout(checkout: Path) -> None:
    """Give a release's code the tiny network. Its recipe stays as it is."""
    if architecture_of(checkout) == DINOV2:
        (source,) = checkout.glob("datavector/*/dinov2.py")
        entry = rf'"{DINOV2}": \1(**{DIMENSIONS}), \g<0>'
        source.write_text(re.sub(r'"dinov2_small": (\w+)\(', entry, source.read_text()))
    else:
        shutil.copy(__file__, checkout)
        (source,) = checkout.glob("datavector/**/networks.py")
        source.write_text(f"{source.read_text()}\nimport tiny_networks\ntiny_networks.shrink_mobilenet()\n")


def architecture_of(checkout: Path) -> str:
    return DINOV2 if any(checkout.glob("datavector/*/dinov2.py")) else MOBILENET


if __name__ == "__main__":
    from datavector.backbones.dinov2 import DINOV2_CONFIGS, Dinov2Config
    from tests.harness.forking import fork_merge_jobs

    if "agent" in sys.argv:
        from agent.consent import guard

        guard.SECOND_LOOK_SECONDS = 0  # no export runs beside these tests
    fork_merge_jobs()
    DINOV2_CONFIGS[DINOV2] = Dinov2Config(**DIMENSIONS)
    shrink_mobilenet()
    runpy.run_module("datavector", run_name="__main__")
