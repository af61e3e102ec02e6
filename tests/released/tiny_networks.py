"""The tiny networks of the recordings. As a program, it runs today's `datavector` with them."""

import runpy
import sys

DINOV2 = "dinov2_micro"
DIMENSIONS = {"width": 12, "blocks": 5, "heads": 2}


def shrink_mobilenet():
    """The releases before DINOv2 were recorded with this network."""
    from torchvision.models import mobilenetv3

    block = mobilenetv3.InvertedResidualConfig(8, 3, 16, 8, True, "RE", 2, 1, width_mult=1)
    mobilenetv3._mobilenet_v3_conf = lambda *_, **__: ([block], 32)


if __name__ == "__main__":
    from datavector.backbones.dinov2 import DINOV2_CONFIGS, Dinov2Config
    from tests.harness.forking import fork_merge_jobs

    if "agent" in sys.argv:
        from agent.consent import guard

        guard.SECOND_LOOK_SECONDS = 0  # no export runs beside these tests
    if "aggregator" in sys.argv:
        from aggregator.control.planning import erasures

        erasures.HANDOVER /= 12  # the server of these tests loads a tiny model
    if "upgrade" in sys.argv:
        from datavector.base_creation import upgrade
        from tests.files.graph_cache import write_graph_cached

        upgrade.write_graph = write_graph_cached
    fork_merge_jobs()
    DINOV2_CONFIGS[DINOV2] = Dinov2Config(**DIMENSIONS)
    shrink_mobilenet()
    runpy.run_module("datavector", run_name="__main__")
