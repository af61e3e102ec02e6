"""What a release has written: recorded once by record.py, and opened by every later version.

North and south have a finished model. West has withdrawn, east was stopped during training, and centre has not started.
Since 9c8c35c, a further hospital has only evaluated that model. Since d4256ac, south has personalised it.
README.md says what a886d71, the variants and the additions have besides.

    base/, base.yaml       the base model, and its resource
    data/                  synthetic images
    site/store/, backup/   the aggregator's store, and its backup if the release has that command
    HOSPITAL/state/        an agent's state folder
    HOSPITAL/settings.json the settings that it has changed; since a886d71
    HOSPITAL/medium/       an air-gapped hospital's offline bundles
    release/, ca.crt       south's download, and the CA that signed it
    predictions.jsonl      the release's own predictions
    personalised.jsonl     those of south's personalised model
    erasures.json          the erasures, as `patient show` printed them, by hospital and patient
    pacs/, results.jsonl   a DICOM listener's folder, and what `datavector results` printed
    simulation/            the output of `simulate`, with only the merged model; since 6ade160

Since a886d71:

    patient-show.json         what `patient show` printed, by hospital and ID, for every ID that an export has had
    roles.json                the patients who have objected or are erased, by hospital and role, with their first IDs
    pseudonyms.json           south's new ID for each former one
    members-thresholds.json   the served model's thresholds before the evaluator's results
"""

import hashlib
import shutil
import tarfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from datavector.pki.authority import init_authority, issue_aggregator, issue_hospital, issue_releases
from datavector.pki.certificate import write_key
from datavector.status.overview import record_heartbeat
from datavector.utils.fs import sha256_file
from tests.conftest import build_shared
from tests.released.deployment import AIR_GAPPED, EVALUATOR, REJOINED, WITHOUT_IDS

RECORDINGS = Path(__file__).with_name("recordings")
RECORDED = sorted(path.name.removesuffix(".tar.xz") for path in RECORDINGS.glob("*.tar.xz"))
_LINES = [line for line in RECORDINGS.with_name("commits.txt").read_text().splitlines() if not line.startswith("#")]
COMMITS = [line[:7] for line in _LINES]  # the oldest first
STARRED = [line[:7] for line in _LINES if " * " in line]
HOSPITALS = ("north", "south", "west", "east", "centre", "guest", EVALUATOR, *AIR_GAPPED, REJOINED, WITHOUT_IDS)
MEMBERS = (REJOINED, WITHOUT_IDS, "north", "south")  # of the served model, since a886d71
SIMULATION = (
    "simulate", "data/east", "data/centre", "--base", "base", "--set", "training.epochs=1", "--generations", "0",
    "--output", "simulation",
)  # fmt: skip
DELETED_LIST = "deleted.txt"  # in an addition: the paths of the recording that are gone
PERSONALISING_AGENT = ("agent", "--once", "--set", "personalised_model=true")
PERSONALISED_MODEL = ("--signer", "south/state/personalised/signer.crt", "south/state/personalised/current")


def recorded_since(commit: str) -> list[str]:
    """Return the names of the recordings of this commit, and of all later ones."""
    return [name for name in RECORDED if name[:7] in COMMITS[COMMITS.index(commit) :]]


RETIRED = [name for name in RECORDED if name not in recorded_since("a886d71")]  # nothing trains for their base models


def training_again(names: Iterable[str]) -> list[Any]:
    """Return the parameters of a test that trains. It is slow for all recordings but the newest commit's."""
    return [pytest.param(name, marks=() if name.startswith(COMMITS[-1]) else pytest.mark.slow) for name in names]


def unpack(name: str, folder: Path) -> None:
    """Extract a recording, and issue fresh certificates."""
    extract(name, folder)
    certificates = folder / "certs"
    init_authority(certificates, trust_domain="datavector.local")
    issue_aggregator(certificates, server_names=["localhost", "127.0.0.1"])
    if (folder / "ca.crt").exists():
        issue_releases(certificates)
    for hospital in HOSPITALS:
        issue_hospital(certificates, hospital)
    if any(folder.glob("*/medium")):
        write_bundle_keys(folder)
        store_key = folder / "site/store/post/key.pem"
        shutil.copy(store_key, folder / "backup/files" / sha256_file(store_key))  # a backup holds it too
        with (certificates / "ca.crt").open("a") as trusted:  # the recorded CA has certified the bundles' senders
            trusted.write((folder / "ca.crt").read_text())


def archive_contents(name: str) -> Path:
    """Return a folder with an archive's files. Do not modify it: all tests share it."""
    return build_shared(f"recording-{name.replace('/', '-')}", partial(_extract_archive, name))


def _extract_archive(name: str, folder: Path) -> None:
    with tarfile.open(RECORDINGS / f"{name}.tar.xz") as archive:
        archive.extractall(folder, filter="tar")


def extract(name: str, folder: Path) -> None:
    """Extract a recording, or an addition over its recording."""
    if name in RECORDED:
        shutil.copytree(archive_contents(name), folder, symlinks=True, dirs_exist_ok=True)
    else:
        _extract_archive(name, folder)  # which can replace links
    if (deleted := folder / DELETED_LIST).exists():
        for path in deleted.read_text().splitlines():  # a folder comes after its files
            (Path.rmdir if (folder / path).is_dir() else Path.unlink)(folder / path)
        deleted.unlink()
    record_heartbeat(folder / "site/store")  # or the aggregator would pause, as after an outage


def write_bundle_keys(folder: Path) -> None:
    """Give each side the key that decrypts its offline bundles. It follows from the path, so no archive holds it."""
    for spool in folder.glob("*/*/post"):
        secret = hashlib.sha256(spool.relative_to(folder).as_posix().encode()).digest()
        (spool / "key.pem").unlink(missing_ok=True)
        write_key(spool / "key.pem", ec.derive_private_key(int.from_bytes(secret), ec.SECP256R1()))
