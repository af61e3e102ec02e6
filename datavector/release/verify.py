"""Checks a release where it lies: the files are whole, agree with each other, and answer as where they were made."""

from __future__ import annotations

import html
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import onnx
import onnxruntime

from datavector.artifacts.base_model import Input
from datavector.errors import ReleaseError
from datavector.release import DESCRIPTION, LABELS, MODEL, PICTURE_PROBABILITIES, PROBES, REPORT, SHARES
from datavector.release.checksums import Differences, hash_files, read_sums
from datavector.release.lineage import RELEASE_2, model_metadata, read_description
from datavector.release.onnx_session import onnx_logits, open_model
from datavector.release.parity_probes import Parity, compare, load_probes
from datavector.release.signature import read_signature


@dataclass(frozen=True)
class Check:
    """One thing that was looked at.

    Attributes:
        name: a word or two.
        ok: True if it is as it should be.
        detail: what was found; if not `ok`, what is wrong.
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


def verify_release(path: Path, ca: Path | None = None) -> VerificationReport:
    """Checks a release folder. Signature and files come first: if one is wrong, nothing is loaded or checked further.

    Args:
        ca: PEM file of the authority that must have signed the release; without one, nobody vouches for it.
    """
    listed, found = read_sums(path), hash_files(path)
    differences = Differences.between(listed, found)
    first = [Check("files", not differences, str(differences) or "every file has its SHA-256")]
    if ca is not None:
        first.insert(0, _check_signature(path, ca, found))
    if not all(check.ok for check in first):
        return VerificationReport(tuple(first))
    release = _Release(path)
    return VerificationReport((*first, *(_run(name, check, release) for name, check in _CHECKS.items())))


def _check_signature(path: Path, ca: Path, found: Mapping[str, str]) -> Check:
    try:
        differences = Differences.between(read_signature(path, ca), found)
    except ReleaseError as error:
        return Check("signature", False, str(error))
    if differences:
        return Check("signature", False, f"the release was altered after it was signed: {differences}")
    return Check("signature", True, f"every file is as the authority of {ca} has signed it")


class _Wrong(Exception):
    """A check failed; the text says why."""


@dataclass(frozen=True)
class _Release:
    """A release, with what several checks ask of it."""

    path: Path

    @cached_property
    def description(self) -> dict[str, Any]:
        return read_description(self.path)

    @cached_property
    def session(self) -> onnxruntime.InferenceSession:
        return open_model(self.path / MODEL)

    @cached_property
    def parity(self) -> Parity:
        """The stored logits beside this machine's."""
        images, logits = load_probes(self.path / PROBES)
        return compare(logits, onnx_logits(self.session, images))


def _run(name: str, check: Callable[[_Release], str], release: _Release) -> Check:
    try:
        return Check(name, True, check(release))
    except (_Wrong, ReleaseError) as wrong:
        return Check(name, False, str(wrong))
    except Exception as error:  # parsers of files that only look like what they should be raise nearly anything
        return Check(name, False, f"{type(error).__name__}: {error}")


def _check_onnx(release: _Release) -> str:
    onnx.checker.check_model(str(release.path / MODEL), full_check=True)
    return "a valid model"


def _check_opset(release: _Release) -> str:
    opsets = {entry.domain: entry.version for entry in onnx.load(release.path / MODEL).opset_import}
    wanted = {"": release.description["opset"]}
    if opsets != wanted:
        raise _Wrong(f"the model uses {opsets}, {DESCRIPTION} says {wanted}")
    return f"opset {wanted['']}, standard operators only"


def _check_metadata(release: _Release) -> str:
    found, wanted = release.session.get_modelmeta().custom_metadata_map, model_metadata(release.description)
    if release.description["format"] == RELEASE_2:
        wanted.pop("input")
        found = {key: value for key, value in found.items() if key in wanted}
    wrong = sorted(key for key in found.keys() | wanted.keys() if found.get(key) != wanted.get(key))
    if wrong:
        raise _Wrong(f"the model and {DESCRIPTION} differ in {', '.join(wrong)}")
    about = json.loads(release.session.get_modelmeta().description or "{}")
    for key, usual, what in (("several", False, "how many labels an image has"), ("pictures", 1, "what has a label")):
        if about.get(key, usual) != release.description.get(key, usual):
            raise _Wrong(f"the model and {DESCRIPTION} differ in {what}")
    return f"the model says what {DESCRIPTION} says"


def _check_labels(release: _Release) -> str:
    classes = release.description["classes"]
    labels = (release.path / LABELS).read_text(encoding="utf-8").splitlines()
    if labels != classes:
        raise _Wrong(f"{LABELS} says {labels}, {DESCRIPTION} says {classes}")
    widths = {output.name: output.shape[-1] for output in release.session.get_outputs()}
    if set(widths.values()) != {len(labels)}:
        raise _Wrong(f"{len(labels)} labels, but the outputs have {widths} columns")
    return f"{len(labels)} labels, everywhere the same"


def _check_report(release: _Release) -> str:
    version = release.description["version"]
    if version not in html.unescape((release.path / REPORT).read_text(encoding="utf-8")):
        raise _Wrong(f"{REPORT} is not of the version {version}")
    return f"{REPORT} is of this version"


def _check_interface(release: _Release) -> str:
    values = (*release.session.get_inputs(), *release.session.get_outputs())
    found = {value.name: (value.type, value.shape) for value in values}
    of_cases = release.description.get("pictures", 1) > 1
    outputs = {"logits": not of_cases, "probabilities": not of_cases}  # True for those with a row for each image
    outputs |= {PICTURE_PROBABILITIES: True, SHARES: True} if of_cases else {}
    if set(found) != {"images", *outputs}:
        raise _Wrong(f"inputs and outputs are {', '.join(found)}")
    kind, shape = found["images"]
    measured = Input.parse(release.description["input"]).values == "measured"
    wanted, channels = ("float", []) if measured else ("uint8", [3])
    if kind != f"tensor({wanted})" or shape[3:] != channels or not all(isinstance(size, str) for size in shape[:3]):
        raise _Wrong(f"images is {kind} {shape}, not {wanted} with open batch, height and width, then {channels}")
    for name, is_open in outputs.items():
        kind, shape = found[name]
        if kind != "tensor(float)" or len(shape) != 2 or isinstance(shape[0], str) != is_open:
            raise _Wrong(f"{name} is {kind} {shape}, not float with {'an open batch' if is_open else 'one row'}")
    return f"{wanted} images of any number and size in, float logits and probabilities out"


def _check_spread(release: _Release) -> str:
    spread = release.parity.logit_spread
    if not release.parity.spread_ok:
        raise _Wrong(f"the stored logits hardly depend on the image (standard deviation {spread:.1e})")
    return f"logits depend on the image (standard deviation {spread:.2g} at least)"


def _check_parity(release: _Release) -> str:
    parity = release.parity
    found = f"this machine's answers differ from the stored ones by {parity.max_abs_difference:.1e} in a logit"
    if not parity.difference_ok:
        raise _Wrong(f"{found}, more than {parity.allowed:.1e}")
    return f"{found} at most"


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
