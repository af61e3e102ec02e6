"""The manual's procedures work as typed, with real processes: an erasure, the CA's rotation, an agent's restore."""

import os
import re
import shutil
from dataclasses import replace
from subprocess import CalledProcessError

import pytest

from agent.state_folder import BACKUP_FILES, StateFolder
from datavector.pki.certificate import load_certificates
from datavector.status.certificate_expiry import CertificateExpiry
from datavector.utils.fs import sha256_file
from devcluster.pages import blocks, page, section, typed
from devcluster.ports import free_port
from tests.integration.conftest import HOSPITALS, POLICY, TRAINING
from tests.integration.guide_reader import GuideReader
from tests.integration.processes import until
from tests.integration.test_guides import assert_samples_are_printed

NO_EVALUATION = {"enabled": False}  # as when the fixture's hospitals trained


def commands(text: str) -> list[str]:
    return [line for language, block in blocks(text) if language == "console" for line in typed(block)]


def type_all(text: str, folder) -> str:
    return "".join(map(GuideReader(folder).type, commands(text)))


def for_a_process(name: str) -> str:
    """Return a page with the agent's `kubectl` and `helm` commands replaced by those of a process."""
    text = re.sub(r"kubectl -n north exec .+? --[\s\\]+(datavector .+)", r"\1 --config agent.toml", page(name))
    return re.sub("helm upgrade north .+", "datavector agent --config agent.toml --once", text)


def test_erasure_guide_ends_with_a_complete_record(new_consortium):
    """The tiny consortium has one vector of north, one version, and no evaluation results."""
    consortium = new_consortium
    aggregator = consortium.aggregator(POLICY)
    north = consortium.folder / "north"
    north.mkdir(exist_ok=True)
    images = sorted((consortium.data / "north").glob("*/*.png"))
    rows = [f"{path},p{number},{path.parent.name}\n" for number, path in enumerate(images)]
    (north / "manifest.csv").write_text("".join(["file,patient,label\n", *rows]))
    consortium.agent("south", aggregator.address, "--once").succeed()  # without evaluations, it would send no top-up
    changes = {"data": {"path": "manifest.csv"}, "evaluation": NO_EVALUATION}
    consortium.agent("north", aggregator.address, "--once", **changes).succeed()
    aggregator.wait_for("Ready", "north", "south")
    guide = page("docs/erasure.md", {"north/nevus/p17.png": str(images[17])})
    guide = re.sub(r"```console\n.*kubectl.*\n```", "", guide)  # tests/e2e/test_erasure.py types these
    record = section(guide, "3. Wait, and file the record")
    reader = GuideReader(north)

    assert_samples_are_printed(section(guide, "1. Look the patient up"), reader)
    assert_samples_are_printed(section(guide, "2. Erase the patient"), reader)
    assert "Still to come: " in type_all(record, north)
    assert "delivered: north-" in reader.type("datavector agent --config agent.toml --once")
    reader.type("datavector patient erase p17 --config agent.toml --yes --within 0")  # spares the wait for a new model
    assert_samples_are_printed(record, reader)


def test_withdrawal_guide_revokes_the_model_and_replaces_the_own_one(consortium):
    """The tiny consortium's lists of vectors and versions have one name each."""
    north = consortium.folder / "north"
    aggregator = consortium.aggregator(POLICY)
    revoked = aggregator.wait_for("Ready", *HOSPITALS).name
    own_model = [north / "state/vector.safetensors", north / "state/training/tuned.safetensors"]
    earlier_digests = set(map(sha256_file, own_model))
    guide = re.sub(r", (trial|north)-[0-9a-f]{10}", "", for_a_process("docs/consent-and-withdrawal.md"))
    reader = GuideReader(north)

    consortium.config("north", aggregator.address, evaluation=NO_EVALUATION)
    assert_samples_are_printed(section(guide, "Withdraw"), reader)
    consortium.config("north", aggregator.address, evaluation=NO_EVALUATION, training=TRAINING | {"seed": 1})
    assert "delivered: north-" in type_all(section(guide, "Rejoin"), north)

    assert earlier_digests.isdisjoint(map(sha256_file, own_model))
    assert f"revoked={revoked}" in aggregator.process.output


def test_ca_rotation_keeps_the_hospital_connected_and_its_check_refuses_an_old_certificate(consortium):
    team = consortium.folder / "aggregator"
    north = consortium.folder / "north"
    shutil.copytree(consortium.certificates, team / "certs")
    (north / "certs").mkdir()
    shutil.rmtree(team / "store/releases/trial")  # the fixture has copied this link as a folder

    def send(*names: str) -> None:
        for name in names:
            shutil.copy(team / "certs" / name, north / "certs")

    send("ca.crt", "north.crt", "north.key")
    port = free_port()
    central = replace(consortium, certificates=team / "certs")
    aggregator = central.aggregator(POLICY, port=port)
    replace(consortium, certificates=north / "certs").config("north", aggregator.address)
    rotation = section(page("docs/certificates.md"), "Rotate the CA")
    _, create, trust, issue, sign, try_new_ca, check, remove = rotation.split("\n### ")

    def follow(step: str, folder) -> str:
        printed = type_all(step, folder)
        consortium.run("north", "lineage").succeed()
        return printed

    follow(create, team)
    send("ca.crt", "new-ca.crt")
    follow(trust, north)
    shutil.copy(north / "certs/north.csr", team)
    follow(issue.replace("FINGERPRINT", sha256_file(team / "north.csr")), team)
    follow(sign, team)
    aggregator.process.terminate()
    aggregator = central.aggregator(POLICY, port=port)
    until((team / "store/releases/trial/model.sig").exists, "the new signature", process=aggregator.process)

    verify, fetch = commands(try_new_ca)
    with pytest.raises(CalledProcessError):
        GuideReader(north).type(verify)
    with pytest.raises(AssertionError, match=r"north\.crt"):
        GuideReader(north).type(fetch)
    new_expiry = load_certificates(team / "certs/north.crt")[0].not_valid_after_utc
    assert CertificateExpiry.read(team / "store").dates["north"] != new_expiry

    send("north.crt")
    assert_samples_are_printed(try_new_ca, GuideReader(north))
    assert f"north ({new_expiry:%Y-%m-%d %H:%M}Z)" in follow(check.replace("POLICY", "trial"), team)
    assert CertificateExpiry.read(team / "store").dates["north"] == new_expiry
    follow(remove, team)
    follow(remove, north)


def test_agent_restored_from_the_documented_archive_keeps_its_records(consortium):
    aggregator = consortium.aggregator(POLICY)
    state = StateFolder(consortium.folder / "north/state")
    entries = state.ledger.entries()
    owner = f"-o {os.getuid()} -g {os.getgid()}"
    replacements = {"sudo ": "", "/srv/datavector/state": str(state.root), "-o 10001 -g 10001": owner}
    docker = section(page("docs/operate-the-agent.md", replacements), "With Docker")
    assert not state.releases.exists(), "the backup must succeed although a file is absent"

    assert "ledger.jsonl" in type_all(section(docker, "Back up"), consortium.folder)
    shutil.rmtree(state.root)
    type_all(section(docker, "Restore"), consortium.folder)
    output = consortium.agent("north", aggregator.address, "--once", evaluation=NO_EVALUATION).succeed()

    assert re.search("delivered|already uploaded", output)
    assert "no record of" not in output
    assert state.ledger.entries()[: len(entries)] == entries
    assert len(aggregator.vectors()) == len(HOSPITALS)


def test_documented_archives_have_all_backup_files():
    lists = re.findall(r"--ignore-failed-read \\\n(.+) >", page("docs/operate-the-agent.md"))
    assert [tuple(names.split()) for names in lists] == [BACKUP_FILES] * 2
