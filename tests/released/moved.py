"""A pytest plugin that lets released tests import internal names that have since moved.

It covers only imports of tests. Public interfaces get no such shim.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

import agent.withdrawal
from aggregator.embedded.policy_file import load_policies
from aggregator.store.files import Store
from datavector.commands.main import command_line
from datavector.labels import Classes
from datavector.pki.certificate import CertificateReport, read_credentials
from tests.datavector.release import samples


def check_certificate(certificate: Path, key: Path, ca: Path) -> CertificateReport:
    return read_credentials(certificate, key, ca).report


def write_release(folder: Path, **_: Any) -> Path:
    return samples.release_tiny(folder.parent / f"{folder.name} and more").rename(folder)


class AttributeDict(dict[str, Any]):
    """A dict with attribute access, which is how released tests read a lineage."""

    __getattr__ = dict.__getitem__


RENAMED = {
    "datavector.about": "datavector.release.card_fields",
    "datavector.archive": "datavector.apps.pacs",
    "datavector.archive.settings": "datavector.apps.pacs.settings",
    "datavector.artifacts.networks": "datavector.backbones.factory",
    "datavector.card_fields": "datavector.release.card_fields",
    "datavector.identity": "datavector.pki",
    "datavector.identity.certificate": "datavector.pki.certificate",
    "datavector.pacs.settings": "datavector.apps.pacs.settings",
    "datavector.release.inference.predict": "datavector.inference.predict",
    "datavector.release.predict": "datavector.inference.predict",
    "tests.datavector.release.inference.edited_releases": "tests.datavector.inference.edited_releases",
    "tests.datavector.release.inference.sample_results": "tests.datavector.inference.sample_results",
    "tests.datavector.release.inference.test_predict": "tests.datavector.inference.test_predict",
    "tests.datavector.release.inference.test_results": "tests.datavector.inference.test_results",
    "tests.datavector.release.test_predict": "tests.datavector.inference.test_predict",
    "tests.datavector.release.test_results": "tests.datavector.inference.test_results",
    "tests.datavector.serving.conftest": "tests.datavector.apps.serving.conftest",
    "tests.dicom": "tests.files.dicom",
    "tests.e2e.pages": "devcluster.pages",
}
MOVED = {
    "aggregator.policy_file": {"load_policies": load_policies},
    "aggregator.store": {"Store": Store},
    "datavector.cli": {"app": command_line()},
    "datavector.release": {"write_release": write_release},
    "datavector.wire.certs": {"check_certificate": check_certificate},
}
new_classes = Classes.__new__
Classes.__new__ = lambda *names, pictures=None, **options: new_classes(*names, **{"max_images": pictures} | options)
original_lineage = samples.lineage
samples.lineage = lambda *names, **changes: AttributeDict(original_lineage(*names, **changes))  # type: ignore[assignment]
for name in ("consent", "running", "site"):  # where tests patch `withdraw`
    setattr(agent, name, agent.withdrawal)
    sys.modules[f"agent.{name}"] = agent.withdrawal
for old, new in RENAMED.items():
    sys.modules[old] = import_module(new)
for name, content in MOVED.items():
    module = import_module(name) if find_spec(name) else sys.modules.setdefault(name, ModuleType(name))
    vars(module).update(content)
