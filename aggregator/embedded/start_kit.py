"""The start kit: the files of a consortium with a standalone aggregator, for `datavector init` and the demo.

    certs/        the CA, as `certs init` writes it, and kit.json
    aggregator/   aggregator.toml, policy.yaml, base/, certs/
    north/        agent.toml, certs/

The aggregator's folder and each hospital's can be moved to another machine. None of them has the CA's key.

Tests: tests/aggregator/embedded/test_start_kit.py, tests/integration/test_guides.py.
"""

import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from pydantic import ValidationError

from aggregator.resources.policy import MergePolicy
from datavector.artifacts.base_model import BaseModelFolder
from datavector.config import write_toml
from datavector.errors import UsageError
from datavector.pki.authority import (
    init_authority,
    issue_aggregator,
    issue_hospital,
    issue_releases,
    validate_server_names,
)
from datavector.pki.certificate import AGGREGATOR, RELEASES, validate_name
from datavector.pki.helm_values import LOOPBACK_NAMES, split_address
from datavector.pki.kit_record import KitRecord
from datavector.release.card_fields import MAX_STATEMENT_CHARS
from datavector.utils.console import format_list
from datavector.utils.fs import atomic_write, is_empty_folder
from datavector.utils.hosts import is_loopback
from datavector.utils.names import spell_as
from datavector.utils.paths import exists, is_file

CERTS = "certs"
DEFAULT_MANIFEST = "images.csv"
TRIAL_PURPOSE = "A trial on one machine, not for use with patients."


@dataclass(frozen=True)
class StartKit:
    """Writes the parts of a start kit into `folder`.

    Attributes:
        authority: the CA's folder.
        is_trial: everything runs on this machine. The kit then has the hospitals' keys, and a short poll interval.
    """

    folder: Path
    authority: Path
    is_trial: bool

    def write_authority(self, hospitals: Iterable[str], host: str = "localhost") -> None:
        """Create the CA, and certificates for the aggregator at `host`, its releases, and a trial's hospitals."""
        init_authority(self.authority)
        issue_aggregator(self.authority, server_names=[*dict.fromkeys([*LOOPBACK_NAMES, host])])
        issue_releases(self.authority)
        if self.is_trial:
            for hospital in hospitals:
                issue_hospital(self.authority, hospital)

    def write_aggregator(self, base: Path, policy: Mapping[str, Any], listen: str) -> Path:
        """Write the aggregator's folder, and return the path of its settings."""
        folder = self.folder / AGGREGATOR
        _copy(filter(is_file, base.iterdir()), folder / "base")
        _copy([self.authority / "ca.crt", *self._key_pair(AGGREGATOR), *self._key_pair(RELEASES)], folder / CERTS)
        (folder / "policy.yaml").write_text(yaml.safe_dump(dict(policy), sort_keys=False), encoding="utf-8")
        settings: dict[str, Any] = {"store": "store", "policy": "policy.yaml", "base": "base", "listen": listen}
        settings["tls"] = _key_settings(AGGREGATOR) | {"ca": f"{CERTS}/ca.crt"}
        settings["signing"] = _key_settings(RELEASES)
        if self.is_trial:
            settings["limits"] = {"poll_seconds": 1}
        write_toml(folder / "aggregator.toml", settings)
        return folder / "aggregator.toml"

    def write_hospital(self, hospital: str, address: str, images: str, **other_settings: Any) -> None:
        """Write a hospital's folder. A relative path in `images` starts at that folder."""
        folder = self.folder / hospital
        _copy([self.authority / "ca.crt", *(self._key_pair(hospital) if self.is_trial else ())], folder / CERTS)
        settings: dict[str, Any] = {"hospital": hospital, "aggregator": address, "state": "state"}
        settings["tls"] = _key_settings(hospital) | {"ca": f"{CERTS}/ca.crt"}
        settings["data"] = {"path": images}
        if self.is_trial:  # a trial runs several updates on one day
            settings["training"] = {"max_retrains_per_day": 100}
        write_toml(folder / "agent.toml", settings | other_settings)

    def _key_pair(self, name: str) -> tuple[Path, Path]:
        return self.authority / f"{name}.crt", self.authority / f"{name}.key"


def policy_document(name: str, base_name: str, hospitals: Iterable[str], **spec: Any) -> dict[str, Any]:
    """Return a MergePolicy that waits for these hospitals. `spec` has its further fields."""
    return {
        "apiVersion": "datavector.dev/v1alpha1",
        "kind": "MergePolicy",
        "metadata": {"name": name},
        "spec": {"baseModelRef": base_name, "expectedMembers": [*hospitals], **spec},
    }


def write_start_kit(
    folder: Path,
    base: Path,
    address: str,
    hospitals: Sequence[str],
    *,
    name: str,
    purpose: str,
    critical: str,
    is_trial: bool,
) -> list[str]:
    """Write a start kit into a new or empty folder, and return the hospitals' names. Wrong arguments write nothing.

    Args:
        address: the aggregator's host:port, as hospitals reach it.
        hospitals: each as NAME or NAME=IMAGES.
        name: the policy's name.
        purpose, critical: the fields of its `about`.
    """
    if exists(folder) and not is_empty_folder(folder):
        raise UsageError(
            f"{folder} exists, and is not an empty folder",
            remedy="give another folder with --output; to extend a kit, run `datavector add-hospital`",
        )
    host, port = split_address(address)
    validate_server_names([host])
    images_by_hospital = _parse_hospitals(hospitals, is_trial=is_trial)
    if len(images_by_hospital) < 2:
        raise UsageError("a merge needs at least two hospitals", remedy="repeat --hospital for each of them")
    about = {"purpose": purpose or (TRIAL_PURPOSE if is_trial else "")}
    base_model = BaseModelFolder.load(base)
    if critical:
        labels = base_model.classes.output_names
        about["critical"] = spell_as(critical, labels)
        if about["critical"] not in labels:
            raise UsageError(
                f"the base model has no class {critical!r}",
                remedy=f"give --critical one of {format_list(labels, len(labels))}",
            )
    policy = policy_document(name, base_model.name, images_by_hospital, about=about)
    try:
        MergePolicy.parse(policy)
    except ValidationError as error:
        raise UsageError(
            f"the policy's {error.errors()[0]['loc'][-1]} is invalid",
            remedy="give --name up to 52 lower-case letters, digits and inner hyphens, and --purpose up to "
            f"{MAX_STATEMENT_CHARS} characters",
        ) from error

    kit = StartKit(folder, folder / CERTS, is_trial)
    kit.write_authority(images_by_hospital, host)
    KitRecord(address, is_trial).write(kit.authority)
    kit.write_aggregator(base, policy, f"{_interface(host)}:{port}")
    for hospital, images in images_by_hospital.items():
        kit.write_hospital(hospital, address, images)
    return [*images_by_hospital]


def add_to_kit(folder: Path, hospital: str, *, is_external: bool) -> tuple[str, KitRecord]:
    """Write the folder of a later hospital, given as NAME or NAME=IMAGES. Return its name, and the kit's record.

    Args:
        is_external: the hospital only evaluates, on all its patients.
    """
    record = KitRecord.read(folder / CERTS)
    if record is None:
        raise UsageError(
            f"{folder} is no start kit, or none that still has the aggregator's address",
            remedy="give --kit the folder that `datavector init` wrote; a kit of 0.23.0 needs a hospital's folder",
        )
    ((name, images),) = _parse_hospitals([hospital], is_trial=record.is_trial).items()
    if exists(folder / name):
        raise UsageError(f"the kit already has a folder {name!r}", remedy="give that hospital another name")
    if record.is_trial:
        issue_hospital(folder / CERTS, name)
    settings = {"training": {"enabled": False}} if is_external else {}
    StartKit(folder, folder / CERTS, record.is_trial).write_hospital(name, record.address, images, **settings)
    return name, record


def _parse_hospitals(arguments: Sequence[str], *, is_trial: bool) -> dict[str, str]:
    """Return each hospital's `data.path`. Only a trial's images are on this machine."""
    images_by_hospital = {}
    for argument in arguments:
        hospital, _, images = argument.partition("=")
        validate_name(hospital)
        if hospital == CERTS or hospital in images_by_hospital:
            raise UsageError(f"the kit already has a folder {hospital!r}", remedy="give that hospital another name")
        if is_trial and images:
            if not exists(Path(images)):
                raise UsageError(f"{images} does not exist", remedy=f"give the manifest or image folder of {hospital}")
            images = str(Path(images).absolute())
        if not images.isprintable():
            raise UsageError(f"the path {images!r} has an unprintable character", remedy="rename the file or folder")
        images_by_hospital[hospital] = images or DEFAULT_MANIFEST
    return images_by_hospital


def _interface(host: str) -> str:
    """Return the address to listen on. An aggregator with a loopback address is not open to other machines."""
    if not is_loopback(host):
        return "[::]" if ":" in host else "0.0.0.0"  # noqa: S104
    if host.lower() == "localhost":
        return "127.0.0.1"
    return f"[{host}]" if ":" in host else host


def _key_settings(name: str) -> dict[str, str]:
    return {"certificate": f"{CERTS}/{name}.crt", "key": f"{CERTS}/{name}.key"}


def _copy(files: Iterable[Path], folder: Path) -> None:
    """Copy files with their modes, as keys and the reference set are private."""
    for file in files:
        with file.open("rb") as source, atomic_write(folder / file.name, mode=file.stat().st_mode & 0o777) as copy:
            shutil.copyfileobj(source, copy)
