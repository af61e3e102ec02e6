"""A consortium that had a final head with 0.14.0, and is too small for one today, still gets new models."""

from contextlib import ExitStack

import numpy as np
from PIL import Image

from aggregator.resources.version import newest_served
from tests.integration.processes import ROOT, until
from tests.released.conftest import check_out
from tests.released.deployment import Deployment
from tests.released.recording import has_evaluated_version

VERSION_0_14 = "889db01"
CLASSES = "abcde"  # today's statistics need 64 training images for five classes, and those of 0.14.0 needed 32
POLICY = {"generations": {"most": 0}}


def test_upgraded_aggregator_serves_model_with_new_hospitals_and_says_why_its_head_is_provisional(tmp_path):
    old = check_out(VERSION_0_14, tmp_path / "code")
    rng = np.random.default_rng(0)
    colours = rng.integers(40, 215, (len(CLASSES), 3))
    (tmp_path / "classes.txt").write_text("\n".join(CLASSES))
    with ExitStack() as running:
        deployment = Deployment(tmp_path, tmp_path, running)
        deployment.start(
            old, "base", "create", "--architecture", "timm/test_vit", "--weights", "random", "--size", "32",
            "--name", "tiny", "--classes", "classes.txt", "--output", "base", log="base",
        ).succeed()  # fmt: skip
        deployment.start(old, "certs", "init", log="certs").succeed()

        def join(aggregator, *hospitals):
            for name in hospitals:
                for label, colour in zip(CLASSES, colours, strict=True):
                    folder = tmp_path / "data" / name / label
                    folder.mkdir(parents=True)
                    for number in range(12):
                        pixels = (colour + rng.normal(0, 20, (40, 40, 3))).clip(0, 255).astype(np.uint8)
                        Image.fromarray(pixels).save(folder / f"{label}{number}.png")
                deployment.start(old, "certs", "issue", "--hospital", name, log="certs").succeed()
            return [deployment.run_hospital(old, name, aggregator.address, "agent") for name in hospitals]

        aggregator = deployment.start_aggregator(old, **POLICY)
        founders = join(aggregator, "north", "south")
        until(lambda: has_evaluated_version(deployment), "a final head", process=aggregator.process)
        for process in (*founders, aggregator.process):
            assert process.terminate() == 0
        assert newest_served(aggregator.versions().values()).has_final_head

        aggregator = deployment.start_aggregator(ROOT, **POLICY)
        join(aggregator, "west", "centre")
        version = aggregator.wait_for("Ready", "north", "south", "west", "centre")
        assert version.is_served
        status = deployment.start(ROOT, "status", "--store", aggregator.store.root, log="status").succeed()
        assert "a final head needs a hospital with 64 training images" in " ".join(status.split())
