"""The guides' commands work, and print what the guides show.

They follow the real demo, but a guide that creates a base model gets a tiny one. So numbers may differ, and so may the
words that depend on them, such as a predicted class.
"""

import re
import shutil

import pytest

from datavector.apps.demo.images.lesions import LABELS
from datavector.backbones.factory import DEFAULT
from datavector.base_creation.pretrained import find_weights
from datavector.errors import BaseModelError
from devcluster.pages import blocks, page, without_numbers
from devcluster.ports import free_port
from tests.conftest import build_shared
from tests.datavector.training.dinov2 import ARCHITECTURE
from tests.files.lesions import synthesise
from tests.integration.guide_reader import GuideReader
from tests.integration.processes import Process

pytestmark = pytest.mark.timeout(2400)  # a test may first wait for the demo

TINY = f"--architecture {ARCHITECTURE} --size"
FINAL_MODEL = r"\(generation 1\) │ final +│ north.*\n.*south: (?s:.*)have retrained\n"
# By guide, what the test replaces.
GUIDES = {
    "simulate-your-images": {
        "--size": TINY,
        "Refused images          1 of 80   0 of 80   0 of 80   0 of 80\n": "",  # the tiny network gets no detector
    },
    "compare-your-data": {"../sites/aggregator/store": "../unchanged/aggregator/store"},
    "deploy-a-model": {"../sites/aggregator": "../unchanged/aggregator", " ../certs": " ../unchanged/certs"},
    "join-as-a-hospital": {},
    "run-the-aggregator": {
        "--size": TINY,
        'one row shows "generation 1", "final" and percentages': f'it says "{FINAL_MODEL}"',
    },
    "use-a-model": {"  Not ruled out: keratosis.\n": ""},  # another processor's model may rule it out
}
CLASS = "|".join([*LABELS, r"kl\d"])
OUTCOMES = (
    r"(?:Whether j|J)oining (?:helps|has|does|gives).*",
    rf"(?:{CLASS})(?:(?:,| and) (?:{CLASS}))*",
    "positive|indeterminate|negative|unknown|true|false",
    "not clearly better or worse|better|worse",
    "north|south|east|west",
    r"dinov2_\w+",
)


def shape(line: str) -> str:
    """Return a line without its figures, its outcomes and the widths of its columns."""
    line = without_numbers(re.sub("|".join(OUTCOMES), "0", line))
    return re.sub(r"[-+](?=#)|[━─]", "", line)


def outdated_lines(sample: str, printed: str) -> list[str]:
    printed_shape = shape(printed)
    return [line for line in sample.splitlines() if line != "..." and shape(line) not in printed_shape]


def assert_samples_are_printed(guide: str, folder) -> None:
    samples = [*GuideReader(folder).follow(guide)]
    assert samples
    outdated = [
        f"{lines} not in\n{printed}" for sample, printed in samples if (lines := outdated_lines(sample, printed))
    ]
    assert not outdated, "\n".join(outdated)


@pytest.fixture(scope="module")
def clone():
    """A folder in which the demo has run. The guides share it; only the hospital's changes the demo's store."""
    try:
        find_weights(DEFAULT, None)
    except BaseModelError as error:
        pytest.skip(error.message)
    return build_shared("clone", run_demo)


def run_demo(folder) -> None:
    demo = Process(["tests.harness.forked", "demo"], folder / "demo.log")
    try:
        demo.succeed()
    finally:
        demo.terminate()  # it stops its child processes
    output = folder / "demo-out"
    for part in (output / "sites/aggregator", output / "certs"):  # the hospital's guide may change them at any time
        shutil.copytree(part, output / "unchanged" / part.name, symlinks=True)


def test_sample_may_differ_in_figures_but_not_in_wording():
    assert outdated_lines("...\nnevus  +1.5 delivered", "melanoma -12.0 delivered") == []
    assert outdated_lines("nevus +1.5 delivered", "nevus +1.5 sent") == ["nevus +1.5 delivered"]


def test_demo_prints_the_samples_of_the_quickstart(clone):
    samples = "".join(text for language, text in blocks(page("docs/quickstart.md")) if language == "text")
    assert samples
    assert outdated_lines(samples, (clone / "demo.log").read_text()) == []


@pytest.mark.parametrize("name", GUIDES)
def test_guide_prints_its_samples(name, clone):
    guide = page(f"docs/{name}.md", GUIDES[name])
    for port in (8000, 8443, 9090):
        guide = re.sub(rf"(?<=[: ]){port}\b", str(free_port()), guide)
    assert_samples_are_printed(guide, clone)


def test_tutorial_prints_its_samples(tmp_path):
    """Synthetic images stand in for the download. As there, a class is rare, and test images name no hospital."""
    folder = tmp_path / "out/data/knee"
    synthesise(folder, hospitals=2, images=200, test_images=50, size=42)
    manifest = folder / "manifest.csv"
    rows = re.sub(r",test,\w+,", ",test,,", manifest.read_text()).splitlines()
    surplus = [row for row in rows if ",vascular,train," in row][6:]
    manifest.write_text("\n".join(row for row in rows if row not in surplus))
    replacements = {"--size": TINY, "$ python -m bench.datasets out/data knee\n": ""}
    assert_samples_are_printed(page("docs/tutorial.md", replacements), tmp_path)
