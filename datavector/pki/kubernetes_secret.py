"""Writes a certificate as a Kubernetes Secret, as cert-manager does."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from datavector.errors import UsageError, WrongHospital
from datavector.pki.certificate import HOSPITAL, READER, read_credentials

Manifest = dict[str, Any]


def tls_secret(
    folder: Path, role: str, bearer: str = "", *, name: str | None = None, namespace: str | None = None
) -> Manifest:
    """A Secret of the type kubernetes.io/tls with ca.crt, tls.crt and tls.key. It holds the private key.

    Args:
        folder: with the three files, named as `datavector certs` names them.
        role, bearer: role and name in the certificate, as in `Identity`: `"hospital", "north"`, or `"aggregator"`.
        name: name of the Secret; by default `north-tls`, `aggregator-tls` or `releases-tls`.
        namespace: namespace of the Secret; by default none is named.
    """
    stem = bearer or role
    certificate, key, ca = folder / f"{stem}.crt", folder / f"{stem}.key", folder / "ca.crt"
    if absent := next((path for path in (key, certificate, ca) if not path.is_file()), None):
        raise UsageError(f"{absent} is not there", remedy=_way_to(absent, role, bearer))
    credentials = read_credentials(certificate, key, ca)
    identity = credentials.report.identity
    if (identity.role, identity.name) != (role, bearer):
        raise WrongHospital(certificate=str(identity), claimed=stem)
    metadata = {"name": name or f"{stem}-tls"} | ({"namespace": namespace} if namespace else {})
    files = {"ca.crt": credentials.ca, "tls.crt": credentials.certificate, "tls.key": credentials.key}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "kubernetes.io/tls",
        "metadata": metadata,
        "data": {name: b64encode(file).decode() for name, file in files.items()},
    }


def restricted_namespace(name: str) -> Manifest:
    """A Namespace that enforces the Pod Security Standard `restricted`, which all Pods of the charts meet."""
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}


def as_json(manifests: Sequence[Manifest]) -> str:
    """One object as it is, several as a List, which kubectl applies in order."""
    document = manifests[0] if len(manifests) == 1 else {"apiVersion": "v1", "kind": "List", "items": manifests}
    return json.dumps(document, indent=2)


def _way_to(absent: Path, role: str, bearer: str) -> str:
    """The remedy for a missing file."""
    if role == HOSPITAL and absent.suffix == ".key":
        return f"make it first: datavector certs request --hospital {bearer} --output {absent.parent}"
    if role == HOSPITAL:
        return f"put it there: the aggregation site sends it, once it has {bearer}.csr"
    if (absent.parent / "ca.key").exists():
        return f"make it first: datavector certs issue --authority {absent.parent} --{role} {bearer}".rstrip()
    if role == READER:
        return "put it there: the aggregation site makes and sends it"
    return f"make it first: datavector certs init --output {absent.parent} --server-name HOST"
