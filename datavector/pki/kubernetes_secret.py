"""Rendering of certificates as Kubernetes TLS Secrets, in cert-manager's layout."""

import json
from base64 import b64encode
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from datavector.errors import UsageError, WrongHospital
from datavector.pki.certificate import HOSPITAL, READER, read_credentials
from datavector.utils.paths import exists, is_file

Manifest = dict[str, Any]


def tls_secret(
    folder: Path, role: str, subject: str = "", *, name: str | None = None, namespace: str | None = None
) -> Manifest:
    """Build a Secret of type kubernetes.io/tls with ca.crt, tls.crt and tls.key. It contains the private key.

    Args:
        folder: contains certificate, key and CA, named as `datavector certs` names them.
        role: the role that the certificate must have, such as "hospital" or "aggregator".
        subject: the hospital or read-only client that the certificate must identify, such as "north"; empty for the
            other roles.
        name: name of the Secret; by default `<subject>-tls`, or `<role>-tls` without a subject.
        namespace: namespace of the Secret; omitted by default.

    Raises:
        UsageError: a file is missing.
        CertificateError: the files are invalid, or do not belong together.
        WrongHospital: the certificate has another role or subject.
    """
    stem = subject or role
    certificate = folder / f"{stem}.crt"
    key = folder / f"{stem}.key"
    ca = folder / "ca.crt"
    for path in (key, certificate, ca):
        if not is_file(path):
            raise UsageError(f"{path} does not exist", remedy=_missing_file_remedy(path, role, subject))
    credentials = read_credentials(certificate, key, ca)
    identity = credentials.report.identity
    if (identity.role, identity.name) != (role, subject):
        raise WrongHospital(certificate=str(identity), claimed=stem)
    metadata = {"name": name or f"{stem}-tls"}
    if namespace:
        metadata["namespace"] = namespace
    files = {"ca.crt": credentials.ca, "tls.crt": credentials.certificate, "tls.key": credentials.key}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "kubernetes.io/tls",
        "metadata": metadata,
        "data": {file_name: b64encode(content).decode() for file_name, content in files.items()},
    }


def restricted_namespace(name: str) -> Manifest:
    """Build a Namespace that enforces the Pod Security Standard `restricted`, which the charts' Pods meet."""
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}


def as_json(manifests: Sequence[Manifest]) -> str:
    """Serialise one manifest as it is, or several as a List, which kubectl applies in order."""
    document = manifests[0] if len(manifests) == 1 else {"apiVersion": "v1", "kind": "List", "items": manifests}
    return json.dumps(document, indent=2)


def _missing_file_remedy(missing: Path, role: str, subject: str) -> str:
    """Explain how to obtain a missing certificate or key file."""
    if role == HOSPITAL and missing.suffix == ".key":
        return f"create it first: datavector certs request --hospital {subject} --output {missing.parent}"
    if role == HOSPITAL:
        return f"copy it there: the aggregator's team sends it in reply to {subject}.csr"
    if exists(missing.parent / "ca.key"):
        return f"create it first: datavector certs issue --ca-dir {missing.parent} --{role} {subject}".rstrip()
    if role == READER:
        return "copy it there: the aggregator's team issues and sends it"
    return f"create it first: datavector certs init --output {missing.parent} --server-name HOST"
