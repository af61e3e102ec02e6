"""Signing releases, and verifying their signer and integrity."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import onnx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from PIL import Image
from typer.testing import CliRunner

from datavector.commands.main import app, command_line
from datavector.errors import CertificateError, ReleaseError
from datavector.inference import predict as inference
from datavector.pki.authority import init_authority, issue_releases
from datavector.pki.certificate import Identity, load_key
from datavector.release import CHECKSUMS_FILE, LABELS_FILE, MODEL_FILE, SIGNATURE_FILE, signature
from datavector.release.checksums import hash_files, write_checksums
from datavector.release.lineage import model_metadata
from datavector.release.signature import read_signature, write_signature
from datavector.release.verify import verify_release
from tests.datavector.inference.raw_predictions import predict

Sign = Callable[..., Path]


@pytest.fixture
def sign(authority: Path, release_copy: Path) -> Sign:
    """A function that signs a copy of the release: `sign()`, or with another certificate, `sign("north")`."""

    def write(name: str = "releases", folder: Path = authority) -> Path:
        write_signature(
            release_copy, hash_files(release_copy), certificate=folder / f"{name}.crt", key=folder / f"{name}.key"
        )
        return release_copy

    return write


@pytest.fixture
def ca(authority: Path) -> Path:
    return authority / "ca.crt"


def swap_classes_in_labels_file(release: Path) -> None:
    first, second, *others = (release / LABELS_FILE).read_text().splitlines()
    (release / LABELS_FILE).write_text("".join(f"{label}\n" for label in (second, first, *others)))


def swap_classes_in_all_files(release: Path) -> None:
    """Swap two classes consistently in all files."""
    swap_classes_in_labels_file(release)
    description = json.loads((release / "release.json").read_text())
    description["classes"] = (release / LABELS_FILE).read_text().splitlines()
    (release / "release.json").write_text(json.dumps(description))
    model = onnx.load(release / MODEL_FILE)
    onnx.helper.set_model_props(model, model_metadata(description))
    onnx.save(model, release / MODEL_FILE)


def test_signature_detects_swapped_classes_despite_rewritten_checksums(sign: Sign, ca: Path) -> None:
    release = sign()
    assert verify_release(release, ca).ok
    swap_classes_in_all_files(release)
    write_checksums(release)
    assert verify_release(release).ok, "a consistent swap is undetectable without the signature"
    assert (
        verify_release(release, ca)
        .checks[0]
        .detail.startswith("the release was altered after it was signed: altered: 1/model.onnx, ")
    )
    with pytest.raises(ReleaseError, match="was altered after the release was made"):
        predict(release, [], ca)


def test_description_that_is_replaced_after_its_check_is_not_used(sign: Sign, ca: Path, monkeypatch) -> None:
    release = sign()
    file = release / "release.json"
    forged = json.dumps(json.loads(file.read_bytes()) | {"about": {"purpose": "forged"}})

    def read_and_replace(*arguments):
        content = read_file(*arguments)
        if arguments[1] == file.name:
            file.write_text(forged)
        return content

    read_file = inference._read_file
    monkeypatch.setattr(inference, "_read_file", read_and_replace)
    assert inference.Model.open(release, ca, use_gpu=False).intended_use != "forged"
    assert file.read_text() == forged


def test_signature_detects_modified_labels_file(sign: Sign, ca: Path) -> None:
    release = sign()
    swap_classes_in_labels_file(release)
    write_checksums(release)
    assert f"altered: {CHECKSUMS_FILE}, {LABELS_FILE}" in verify_release(release, ca).checks[0].detail


def test_unsigned_release_is_rejected_if_ca_is_given(release_copy: Path, ca: Path) -> None:
    assert "is not signed" in verify_release(release_copy, ca).checks[0].detail
    with pytest.raises(ReleaseError, match="is not signed"):
        predict(release_copy, [], ca)


@pytest.mark.parametrize("name", ["north", "serving", "aggregator"])
def test_only_release_signing_certificate_may_sign(
    sign: Sign, ca: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(CertificateError, match=r"is not for signing releases .*certs issue --releases"):
        sign(name)
    with monkeypatch.context() as forger:
        forger.setattr(signature, "parse_identity", lambda _: Identity("datavector.local", "releases"))
        release = sign(name)
    with pytest.raises(ReleaseError, match=f"{name}, who may not sign releases"):
        read_signature(release, ca)


def test_signature_stays_valid_after_ca_certificate_renewal(sign: Sign, authority: Path, tmp_path: Path) -> None:
    old = x509.load_pem_x509_certificate((authority / "ca.crt").read_bytes())
    key = load_key(authority / "ca.key")
    renewed = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), old.serial_number + 1)
    renewed = renewed.not_valid_before(datetime.now(UTC) + timedelta(hours=1)).not_valid_after(old.not_valid_after_utc)
    for extension in old.extensions:
        renewed = renewed.add_extension(extension.value, extension.critical)
    (tmp_path / "ca.crt").write_bytes(renewed.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))
    assert read_signature(sign(), tmp_path / "ca.crt")


def test_signature_from_another_ca_is_rejected(sign: Sign, ca: Path, tmp_path: Path) -> None:
    init_authority(tmp_path / "other")
    issue_releases(tmp_path / "other")
    release = sign(folder=tmp_path / "other")
    assert f"is by another authority than that of {ca}" in verify_release(release, ca).checks[0].detail
    assert verify_release(release, tmp_path / "other" / "ca.crt").ok


def test_expired_certificate_cannot_sign_but_its_signatures_stay_valid(sign: Sign, tmp_path: Path) -> None:
    ca = init_authority(tmp_path)
    issue_releases(tmp_path, days=3 / 86400)
    release = sign(folder=tmp_path)
    time.sleep(3)
    with pytest.raises(CertificateError, match="expired on"):
        sign(folder=tmp_path)
    assert verify_release(release, ca).ok


@pytest.mark.parametrize(
    "content", [b"", b"[]", b"{}", b"\xff", b'{"mediaType": "x", "dsseEnvelope": {"payloadType": 1}}']
)
def test_malformed_signature_file_raises_release_error(release_copy: Path, ca: Path, content: bytes) -> None:
    (release_copy / SIGNATURE_FILE).write_bytes(content)
    with pytest.raises(ReleaseError, match=r"the signature .*model\.sig cannot be read"):
        read_signature(release_copy, ca)


def test_tampered_signature_payload_is_rejected(sign: Sign, ca: Path) -> None:
    release = sign()
    bundle = json.loads((release / SIGNATURE_FILE).read_text())
    payload = bundle["dsseEnvelope"]["payload"]
    bundle["dsseEnvelope"]["payload"] = payload[:400] + ("A" if payload[400] != "A" else "B") + payload[401:]
    (release / SIGNATURE_FILE).write_text(json.dumps(bundle))
    with pytest.raises(ReleaseError, match="was altered, or signs something else"):
        read_signature(release, ca)


@pytest.mark.parametrize(("state", "error"), [("signed", "was altered after"), ("unsigned", "is not signed")])
def test_evaluate_verifies_a_signed_release_with_the_agents_ca(sign, ca, tmp_path, state, error):
    release = sign()
    with (release / "1/model.onnx").open("ab") as model:
        model.write(b"\x28\x01")  # a valid change: it sets model_version
    if state == "unsigned":
        (release / SIGNATURE_FILE).unlink()
    (tmp_path / "agent.toml").write_text(f'state = "state"\n[tls]\nca = "{ca}"\n')
    arguments = ["evaluate", release, tmp_path / "no images", "--config", tmp_path / "agent.toml"]
    result = CliRunner().invoke(command_line(), [*map(str, arguments)])
    assert error in str(result.exception)


def test_verify_and_predict_need_a_ca_or_unsigned(sign: Sign, ca: Path, tmp_path: Path) -> None:
    release = sign()
    image = tmp_path / "image.png"
    Image.new("RGB", (8, 8)).save(image)
    for command in (["verify", release], ["predict", release, image]):
        arguments = [str(argument) for argument in command]
        result = CliRunner().invoke(app, arguments)
        assert "pass --ca ca.crt" in result.exception.remedy
        assert CliRunner().invoke(app, arguments, env={"DATAVECTOR_CA": str(ca)}).exit_code == 0
        assert CliRunner().invoke(app, [*arguments, "--ca", str(ca)]).exit_code == 0
        assert (
            "the signature of this release is not verified"
            in CliRunner().invoke(app, [*arguments, "--unsigned"]).output
        )


def test_signatures_interoperate_with_openssf_model_signing(sign: Sign, authority: Path, ca: Path) -> None:
    tool = os.environ.get("MODEL_SIGNING") or shutil.which("model_signing")
    if not tool:
        pytest.skip("no model_signing: install the package model-signing, or set MODEL_SIGNING to its command")
    release = sign()
    options = ["--signature", release / SIGNATURE_FILE, "--certificate_chain", ca]
    subprocess.run([tool, "verify", "certificate", *options, release], check=True)
    (release / SIGNATURE_FILE).unlink()
    key = ["--private_key", authority / "releases.key", "--signing_certificate", authority / "releases.crt"]
    subprocess.run([tool, "sign", "certificate", *options, *key, release], check=True)
    assert verify_release(release, ca).ok
