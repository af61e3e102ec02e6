"""Verify a release folder: signature, checksums, consistency of its files, and parity with the stored logits.

*Parity* means that this machine computes the same logits for the release's synthetic probe images as the aggregator did
at export.
"""

import hashlib
import html
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import onnx
import onnxruntime

from datavector.artifacts.base_model import Input
from datavector.errors import ReleaseError
from datavector.release import (
    DESCRIPTION_FILE,
    IMAGE_PROBABILITIES,
    IMAGE_WEIGHTS,
    LABELS_FILE,
    MODEL_FILE,
    OOD_SCORE,
    PROBES_FILE,
    REPORT_FILE,
)
from datavector.release.checksums import Differences, hash_files, read_checksums
from datavector.release.formats import parse_description
from datavector.release.graph.load import load_graph
from datavector.release.graph.onnx_session import onnx_logits, open_model
from datavector.release.graph.parity_probes import Parity, compare_logits, load_probes
from datavector.release.graph.subgraph import serialise
from datavector.release.lineage import model_metadata, read_description
from datavector.release.schema import ReleaseInfo
from datavector.release.signature import Signers, Trust, is_signed_by_agent, read_signature
from datavector.release.states import resolve_link
from datavector.utils.paths import is_file


@dataclass(frozen=True)
class Check:
    """The result of one check.

    Attributes:
        name: a short identifier, which scripts may parse.
        detail: what was observed; if not `ok`, what is wrong.
    """

    name: str
    ok: bool
    detail: str


@dataclass(frozen=True)
class VerificationReport:
    """The result of `verify_release`."""

    checks: tuple[Check, ...]

    @property
    def ok(self) -> bool:
        return all(check.ok for check in self.checks)


def read_verified_description(path: Path, ca: Trust | None) -> ReleaseInfo:
    """Read `release.json`, if its bytes are those that were signed, or without `ca` those of the checksums."""
    listed = read_checksums(path) if ca is None else read_signature(path, ca)
    content = (path / DESCRIPTION_FILE).read_bytes() if is_file(path / DESCRIPTION_FILE) else b""
    if hashlib.sha256(content).hexdigest() != listed.get(DESCRIPTION_FILE):
        raise ReleaseError(f"{path / DESCRIPTION_FILE} is missing or altered", remedy="fetch the release again")
    return read_description(path, content)


def verify_release(path: Path, ca: Trust | None = None) -> VerificationReport:
    """Verify a release folder. If the signature or a checksum is wrong, the model is not loaded or checked further.

    Args:
        ca: whose signature is required; None skips the signature check.

    Raises:
        ReleaseError: `SHA256SUMS` is missing or malformed. Other faults of the release are returned as failed checks.
    """
    path = resolve_link(path)
    listed = read_checksums(path)
    actual = hash_files(path)
    differences = Differences.between(listed, actual)
    integrity = [Check("files", not differences, str(differences) or "every file has its SHA-256")]
    if ca is not None:
        integrity.insert(0, _check_signature(path, ca, actual))
    if not all(check.ok for check in integrity):
        return VerificationReport(tuple(integrity))
    release = _Release(path)
    return VerificationReport((*integrity, *(_run(name, check, release) for name, check in _CHECKS.items())))


def _check_signature(path: Path, ca: Trust, actual: Mapping[str, str]) -> Check:
    try:
        differences = Differences.between(read_signature(path, ca), actual)
    except ReleaseError as error:
        return Check("signature", False, str(error))
    if differences:
        return Check("signature", False, f"the release was altered after it was signed: {differences}")
    signers = ca if isinstance(ca, Signers) else Signers(ca, None)
    issuer = f"the agent of {signers.agent}" if is_signed_by_agent(path) else f"the CA in {signers.ca}"
    return Check("signature", True, f"every file matches the signature, which {issuer} issued")


class _CheckFailed(Exception):
    """A check failed; the text says why."""


@dataclass(frozen=True)
class _Release:
    """A release folder, with the lazily loaded parts that several checks share."""

    path: Path

    @cached_property
    def description(self) -> ReleaseInfo:
        return read_description(self.path)

    @cached_property
    def session(self) -> onnxruntime.InferenceSession:
        return open_model(serialise(load_graph(self.path)))

    @cached_property
    def parity(self) -> Parity:
        """The comparison of the stored logits with this machine's."""
        images, logits = load_probes(self.path / PROBES_FILE)
        return compare_logits(logits, onnx_logits(self.session, images))


def _run(name: str, check: Callable[[_Release], str], release: _Release) -> Check:
    try:
        return Check(name, True, check(release))
    except (_CheckFailed, ReleaseError) as failure:
        return Check(name, False, str(failure))
    except Exception as error:  # parsers raise almost any exception on malformed files
        return Check(name, False, f"{type(error).__name__}: {error}")


def _check_onnx(release: _Release) -> str:
    onnx.checker.check_model(str(release.path / MODEL_FILE), full_check=True)
    return "a valid model"


def _check_opset(release: _Release) -> str:
    opsets = {entry.domain: entry.version for entry in onnx.load(release.path / MODEL_FILE).opset_import}
    expected = {"": release.description["opset"]}
    if opsets != expected:
        raise _CheckFailed(f"the model uses {opsets}, {DESCRIPTION_FILE} says {expected}")
    return f"opset {expected['']}, standard operators only"


def _check_metadata(release: _Release) -> str:
    actual = release.session.get_modelmeta().custom_metadata_map
    expected = model_metadata(release.description)
    mismatched = sorted(key for key in actual.keys() | expected.keys() if actual.get(key) != expected.get(key))
    if mismatched:
        raise _CheckFailed(f"the model and {DESCRIPTION_FILE} differ in {', '.join(mismatched)}")
    properties = parse_description(release.session.get_modelmeta().description or "{}")  # the ONNX doc string
    for key, default, meaning in (
        ("multilabel", False, "how many labels an image has"),
        ("maxImages", 1, "what has a label"),
    ):
        if properties.get(key, default) != release.description.get(key, default):
            raise _CheckFailed(f"the model and {DESCRIPTION_FILE} differ in {meaning}")
    return f"the model says what {DESCRIPTION_FILE} says"


def _check_labels(release: _Release) -> str:
    classes = release.description["classes"]
    labels = (release.path / LABELS_FILE).read_text(encoding="utf-8").splitlines()
    if labels != classes:
        raise _CheckFailed(f"{LABELS_FILE} says {labels}, {DESCRIPTION_FILE} says {classes}")
    widths = {output.name: output.shape[-1] for output in release.session.get_outputs() if output.name != OOD_SCORE}
    if set(widths.values()) != {len(labels)}:
        raise _CheckFailed(f"{len(labels)} labels, but the outputs have {widths} columns")
    return f"{len(labels)} labels, everywhere the same"


def _check_report(release: _Release) -> str:
    version = release.description["version"]
    if version not in html.unescape((release.path / REPORT_FILE).read_text(encoding="utf-8")):
        raise _CheckFailed(f"{REPORT_FILE} is not of the version {version}")
    return f"{REPORT_FILE} is of this version"


def _check_interface(release: _Release) -> str:
    values = (*release.session.get_inputs(), *release.session.get_outputs())
    signatures = {value.name: (value.type, value.shape) for value in values}
    is_case_level = release.description.get("maxImages", 1) > 1
    # By output: whether it has a row per image. A case-level model pools its whole batch into one row.
    outputs = {"logits": not is_case_level, "probabilities": not is_case_level}
    if is_case_level:
        outputs |= {IMAGE_PROBABILITIES: True, IMAGE_WEIGHTS: True}
    if release.description.get("hasOodDetector"):
        outputs[OOD_SCORE] = True
    if set(signatures) != {"images", *outputs}:
        raise _CheckFailed(f"inputs and outputs are {', '.join(signatures)}")
    tensor_type, shape = signatures["images"]
    measured = Input.parse(release.description["input"]).values == "measured"  # such as Hounsfield units
    dtype, channels = ("float", []) if measured else ("uint8", [3])
    if (
        tensor_type != f"tensor({dtype})"
        or shape[3:] != channels
        or not all(isinstance(size, str) for size in shape[:3])  # dynamic dimensions have names, not numbers
    ):
        raise _CheckFailed(
            f"images is {tensor_type} {shape}, not {dtype} with open batch, height and width, then {channels}"
        )
    for name, has_dynamic_batch in outputs.items():
        tensor_type, shape = signatures[name]
        if tensor_type != "tensor(float)" or len(shape) != 2 or isinstance(shape[0], str) != has_dynamic_batch:
            raise _CheckFailed(
                f"{name} is {tensor_type} {shape}, not float with {'an open batch' if has_dynamic_batch else 'one row'}"
            )
    return f"{dtype} images of any number and size in, float logits and probabilities out"


def _check_spread(release: _Release) -> str:
    spread = release.parity.logit_spread
    if not release.parity.spread_ok:
        raise _CheckFailed(f"the stored logits hardly depend on the image (standard deviation {spread:.1e})")
    return f"logits depend on the image (standard deviation {spread:.2g} at least)"


def _check_parity(release: _Release) -> str:
    parity = release.parity
    message = f"this machine's predictions differ from the stored ones by {parity.max_abs_difference:.1e} in a logit"
    if not parity.difference_ok:
        raise _CheckFailed(f"{message}, more than {parity.allowed:.1e}")
    return f"{message} at most"


# Each check returns what it observed, or raises _CheckFailed.
_CHECKS: dict[str, Callable[[_Release], str]] = {
    "onnx": _check_onnx,
    "opset": _check_opset,
    "metadata": _check_metadata,
    "labels": _check_labels,
    "report": _check_report,
    "interface": _check_interface,
    "spread": _check_spread,
    "parity": _check_parity,
}
