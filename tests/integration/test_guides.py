"""The guides' commands work, and print what the guides show.

They use the real demo's files, but a guide that creates a base model gets a tiny one. So numbers may differ, and so
may the words that depend on them, such as a predicted class.
"""

import re
import shutil

import pytest
from PIL import Image

from datavector.backbones.factory import DEFAULT
from datavector.base_creation.pretrained import find_weights
from datavector.errors import BaseModelError
from datavector_trials.demo.images.lesions import LABELS
from devcluster.pages import blocks, page, section, steps, without_numbers
from devcluster.ports import free_port
from tests.conftest import build_shared
from tests.datavector.release.pages.exported_tables import read_rows
from tests.datavector.training.dinov2 import ARCHITECTURE
from tests.files.lesions import synthesise
from tests.integration.conftest import POLICY, draw_images
from tests.integration.guide_reader import GuideReader
from tests.integration.processes import Process

pytestmark = pytest.mark.timeout(2400)  # a test may first wait for the demo

TINY = f"--architecture {ARCHITECTURE} --weights random --size"
AGENT_PAGE = "docs/install-the-agent.md"
VERIFY_STEP = "\n## 3. Verify the release\n"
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


def assert_samples_are_printed(guide: str, reader: GuideReader) -> None:
    samples = [*reader.follow(guide)]
    assert samples
    outdated = [
        f"{lines} not in\n{printed}" for sample, printed in samples if (lines := outdated_lines(sample, printed))
    ]
    assert not outdated, "\n".join(outdated)


@pytest.fixture(scope="module")
def pretrained():
    try:
        find_weights(DEFAULT, None)
    except BaseModelError as error:
        pytest.skip(error.message)


@pytest.fixture(scope="module")
def clone(pretrained):
    """A folder in which the demo has run. The tests share it, and so copy what they change."""
    return build_shared("clone", run_demo)


def run_demo(folder) -> None:
    demo = Process(["tests.harness.forked", "demo"], folder / "demo.log")
    try:
        demo.succeed()
    finally:
        demo.terminate()  # it stops its child processes


@pytest.fixture
def reader(tmp_path):
    with GuideReader(tmp_path) as reader:
        yield reader


def copy_manifest(source, folder) -> None:
    """Write a manifest of the demo as `images.csv`, with the column names of the manual and absolute paths."""
    header, *rows = source.read_text().splitlines()
    lines = [header.replace("group", "patient"), *(f"{source.parent}/{row}" for row in rows)]
    (folder / "images.csv").write_text("\n".join(lines))


def start_agent(reader: GuideReader, hospital: str, address: str) -> None:
    """Follow "As a process", with a short training."""
    replacements = {"north": hospital, "merge.example.org:8443": address, "\n[tls]": "training = {epochs = 3}\n[tls]"}
    steps = section(page("docs/operate-the-agent.md", replacements), "As a process")
    assert [*reader.follow(steps)] == []


def test_sample_may_differ_in_figures_but_not_in_wording():
    assert outdated_lines("...\nnevus  +1.5 delivered", "melanoma -12.0 delivered") == []
    assert outdated_lines("nevus +1.5 delivered", "nevus +1.5 sent") == ["nevus +1.5 delivered"]


def test_demo_prints_the_samples_of_the_quickstart(clone):
    before_release, _ = page("docs/try-the-demo.md").split(VERIFY_STEP)
    samples = "".join(text for language, text in blocks(before_release) if language == "text")
    assert samples
    assert outdated_lines(samples, (clone / "demo.log").read_text()) == []


def test_quickstart_predicts_with_the_demos_release(clone):
    _, guide = page("docs/try-the-demo.md").split(VERIFY_STEP)
    guide = re.sub(r"(?m)  +(calibrated|unknown|0\.998)$", "", guide)  # another processor's model may lack that column
    assert_samples_are_printed(guide, GuideReader(clone))


def test_simulation_prints_its_samples(clone, reader):
    copy_manifest(clone / "demo-out/images/manifest.csv", reader.folder)
    manifest = reader.folder / "images.csv"
    _, rows = manifest.read_text().replace(",hospital-5,", ",,").split("\n", 1)
    manifest.write_text(f"image_id,dx,split,clinic,lesion_id\n{rows}")
    replacements = {
        "--size": TINY,
        "Refused images          1 of 80   0 of 80   0 of 80   0 of 80\n": "",  # the tiny network gets no detector
    }
    assert_samples_are_printed(page("docs/simulate-your-images.md", replacements), reader)


def test_reduced_recipe_for_the_public_data_set_ends_with_a_verdict(reader):
    """Synthetic images stand in for the download. As there, a class is rare, and test images name no hospital."""
    folder = reader.folder / "out/data/knee"
    synthesise(folder, hospitals=2, images=200, test_images=50, size=42)
    manifest = folder / "manifest.csv"
    rows = re.sub(r",test,\w+,", ",test,,", manifest.read_text()).splitlines()
    surplus = [row for row in rows if ",vascular,train," in row][6:]
    manifest.write_text("\n".join(row for row in rows if row not in surplus))
    guide = section(page("docs/simulate-your-images.md"), "Public data sets")
    (command,) = re.findall(r"(?m)^datavector simulate .+", guide)
    (reduced_recipe,) = re.findall(r"`(--rows .+?)`", guide)

    printed = reader.type(command.replace("--size 70", f"{TINY} 42 {reduced_recipe}"))

    expected = (
        "800 test images of 400 patients. In %, with 95% confidence intervals:",
        "Model   Accuracy   Balanced accuracy   AUROC   Uploads   MB per hospital",
        "north alone   30.4 (27.2 to 33.9)   33.6 (27.9 to 39.3)   67.1 (64.1 to 69.9)   0   0.0",
        "Merged, generation 0   39.0 (35.2 to 42.7)   41.7 (36.0 to 46.9)   70.0 (67.5 to 72.3)   1   14.2",
        "Verdict on 'Merged, generation 0', in points of AUROC on all test images, with paired 95% intervals:",
        "- At home, and at other hospitals: cannot be answered, as the test images name no hospital.",
        "- Overall: it is better than the best single hospital in each metric: +0.8 (+0.3 to +2.8).",
    )
    assert outdated_lines("\n".join(expected), printed) == [], printed


def test_data_check_prints_its_samples(clone, reader):
    copy_manifest(clone / "demo-out/sites/north/manifest.csv", reader.folder)
    shutil.copy(clone / "demo-out/classes.txt", reader.folder)
    text = page("docs/prepare-the-data.md")
    guide = section(text, "Checking the data") + section(text, "Compare the hospitals' data")
    assert_samples_are_printed(guide, reader)


def test_hospital_requests_a_certificate_and_delivers_its_vector(new_consortium, reader):
    aggregator = new_consortium.aggregator(POLICY)
    draw_images(reader.folder / "images", seed=0, images=50)
    images = sorted(reader.folder.glob("images/*/*.png"))
    rows = [f"{path},{path.parent.name},p{number}" for number, path in enumerate(images)]
    (reader.folder / "images.csv").write_text("\n".join(["file,label,patient", *rows]))
    shutil.copytree(new_consortium.certificates, reader.folder / "team")

    guide = page(AGENT_PAGE, {"north": "central", "/srv/export/images": "images.csv"})
    request, compare = section(guide, "2. Get a certificate").split("\nSend the request")
    assert_samples_are_printed(section(guide, "1. Check the images") + request, reader)
    reader.type("datavector certs sign certs/central.csr --hospital central --ca-dir team")
    reader.type("cp team/central.crt team/central.yaml team/ca.crt certs")
    assert [*reader.follow(compare)] == []
    start_agent(reader, "central", aggregator.address)

    assert "delivered: central-" in (reader.folder / "agent.log").read_text()
    assert re.search(r"sent +vector", reader.type("datavector agent ledger --config agent.toml"))
    assert "withdrawn: central-" in reader.type("datavector withdraw --config agent.toml --yes")


def test_aggregator_guide_admits_a_hospital(reader):
    """The steps between these need a cluster: see tests/e2e/test_documented_workflow.py."""
    guide = page("docs/install-the-aggregator.md")
    reader.type(next(line for _, line in steps(guide) if "certs init" in line))
    fingerprint = reader.type("datavector certs request --hospital north").split()[-1]
    reader.type("mv certs/north.csr .")
    assert_samples_are_printed(section(guide, "6. Admit a hospital").replace("FINGERPRINT", fingerprint), reader)


def test_onnx_guide_leads_from_the_aggregator_to_a_decision_and_a_refusal(clone, reader):
    demo = clone / "demo-out"
    address = f"127.0.0.1:{free_port()}"
    for line in (
        f"mkdir sites && cp -a {demo}/base {demo}/certs . && cp -a {demo}/sites/aggregator sites",
        f"cp {demo}/images/test/melanoma/east-00033.jpg image.jpg",
        f"datavector aggregator --config sites/aggregator/aggregator.toml --set listen={address} > server.log 2>&1 &",
        'cat server.log  # repeat until it says "listening on"',
    ):
        reader.type(line)
    decision, refusal = page("docs/onnx.md", {"merge.example.org:8443": address}).split("\n## 4. ")
    assert_samples_are_printed(decision, reader)

    Image.open(demo / "report.png").convert("RGB").save(reader.folder / "image.jpg")
    assert blocks(refusal.split("\n## 5. ")[0]) == [("text", reader.type("! python decide.py 2>&1"))]


def test_study_leads_from_manifests_to_a_served_model_a_decision_and_an_erasure(reader, pretrained):
    """With the guide's own network: a random one gets no detector, and so makes no decisions."""
    synthesise(reader.folder / "images", hospitals=4, images=150, test_images=5, size=56)
    write_study_manifests(reader.folder)
    (program,) = (text for _, text in blocks(page("docs/onnx.md")) if text.startswith("# decide.py"))
    (reader.folder / "decide.py").write_text(program)
    replacements = {":8443": f":{free_port()}", ":8000": f":{free_port()}"}
    trial, _ = page("docs/run-a-study.md", replacements).split("\n## With real hospitals\n")
    until_served, erasure = trial.split("\n## 8. ")
    assert len([*steps(trial.partition("\n## 7. ")[0])]) < 12, "with the installation, twelve commands at most"

    assert_samples_are_printed(until_served, reader)
    assert "east, north, south (generation 1)" in reader.type("datavector status --store study/aggregator/store")
    decisions = re.findall(r"(?m)^(\w+) (?:positive|indeterminate|negative)$", reader.type("python decide.py"))
    assert sorted(decisions) == sorted(LABELS)

    assert_samples_are_printed(erasure, reader)
    assert "the patient is erased" in reader.type("datavector patient show p17 --config study/north/agent.toml")
    assert "store is saved as of" in reader.type("datavector backup --store study/aggregator/store --to backup")

    reader.type("cp reference.csv west.csv")
    assert [*reader.follow(page("docs/report-a-study.md"))] == []
    roles = {row["hospital"]: row["role"] for row in read_rows(reader.folder / "paper/hospitals.csv") if row["role"]}
    assert roles == dict.fromkeys(("east", "north", "south"), "contributor")
    reader.type('cat study/aggregator/store/releases/study/MODEL_CARD.md  # repeat until it says "validation: west"')


def write_study_manifests(folder) -> None:
    """Deal the synthetic images to the manifests of "Run a study". Each is a patient's only image; north has p17."""
    images = sorted(folder.glob("images/train/*/*.jpg"))
    for first, name in enumerate(("reference", "north", "south", "east")):
        rows = [f"{images[n].relative_to(folder)},{images[n].parent.name},p{n}" for n in range(first, len(images), 4)]
        (folder / f"{name}.csv").write_text("\n".join(["file,label,patient", *rows]))
    shutil.copy(images[0], folder / "image.jpg")


def test_hospital_evaluates_a_release_and_serves_its_personalised_model_until_a_revocation(clone, reader):
    parts = " ".join(f"{clone}/demo-out/{name}" for name in ("base", "certs", "images"))
    sites = " ".join(f"{clone}/demo-out/sites/{name}" for name in ("aggregator", "north", "south"))
    address, server, metrics_port = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}", free_port()
    for line in (
        f"mkdir sites && cp -a {parts} . && cp -a {sites} sites && cp -a certs sites/north",
        f"""sed -i.old 's/^aggregator = .*/aggregator = "{address}"/' sites/*/agent.toml""",
        "cd sites/north",
        "cp ../../images/test/melanoma/east-00033.jpg image.jpg",
        f"datavector aggregator --config ../aggregator/aggregator.toml --set listen={address} > aggregator.log 2>&1 &",
        'cat aggregator.log  # repeat until it says "listening on"',
    ):
        reader.type(line)
    assert_samples_are_printed(section(page("docs/personalised-model.md"), "Evaluate a release"), reader)

    reader.type("datavector agent --config agent.toml --set personalised_model=true > agent.log 2>&1 &")
    replacements = {
        "127.0.0.1:8000": server,
        "> serve.log": f"--listen {server} --metrics-port {metrics_port} > serve.log",
    }
    assert_samples_are_printed(section(page("docs/personalised-model.md", replacements), "As a process"), reader)

    predict = f"curl --silent --data-binary @image.jpg http://{server}/api/v1/predict"
    reader.type(f"for _ in $(seq 20); do {predict}; done")  # the counts move in steps of 20
    metrics = reader.type(f"curl --silent http://127.0.0.1:{metrics_port}/metrics")
    assert re.search(r'serving_results_total\{model="demo",route="http",status="classified".+ 20\.0', metrics)
    assert 'serving_decisions_total{class="melanoma",decision="positive",model="demo"' in metrics

    reader.type("datavector withdraw --config ../south/agent.toml --yes")
    log = reader.type('cat serve.log  # repeat until it says "is gone"')
    assert "is gone from state/personalised, and is no longer served" in log
    assert "was revoked, and demo has no other version" in reader.type(predict)
