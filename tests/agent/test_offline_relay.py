"""Offline bundles on removable media: renamed, copied or truncated files, and full or write-protected media."""

import errno
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from agent.offline_relay import relay_bundles
from agent.releases.fetch import fetch_release
from agent.runtime import connect as connect_to
from agent.settings import AgentSettings, Tls
from agent.transport.client import Client
from agent.transport.upload import upload
from agent.withdrawal import withdraw
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import ArtifactError, DataVectorError, DiskFull, NotReady, Unreachable
from datavector.pki.certificate import load_certificates
from tests.agent.transport.offline_hospital import OfflineHospital, consents, queue_withdrawal
from tests.peers.serving import Serving, announce, write_random_vector

COPY_NAMES = [
    "{way}-south (1).letter", "Copy of {way}-south.letter", "{way}-south.letter.bin", "{WAY}-SO~1.LET", "attachment",
]  # fmt: skip
OPENSSL_TEXT = "Certificate:\n    Subject: O = Universitätsklinikum Süd\n"
ENCODINGS: dict[str, Callable[[str], bytes]] = {
    "leading text": lambda pem: (OPENSSL_TEXT + pem).encode(),
    "leading text in Latin-1": lambda pem: (OPENSSL_TEXT + pem).encode("latin-1"),
    "byte order mark": lambda pem: pem.replace("\n", "\r\n").encode("utf-8-sig"),
}


def make_settings(name: str, certificates: Path, **settings: object) -> AgentSettings:
    tls = Tls(certificate=certificates / f"{name}.crt", key=certificates / f"{name}.key", ca=certificates / "ca.crt")
    return AgentSettings(tls=tls, **settings)


@pytest.fixture(autouse=True)
def signal_handlers() -> Iterator[None]:
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture
def receiver(start_receiver: Callable[..., Serving], small_base: BaseModelFolder) -> Serving:
    return start_receiver(small_base)


@pytest.fixture
def south(tmp_path: Path, authority: Path, receiver: Serving, connect: Callable[..., Client]) -> OfflineHospital:
    certificates = Path(shutil.copytree(authority, tmp_path / "certificates"))
    return OfflineHospital(tmp_path, certificates, connect(receiver.address, "serving", reading=True))


@pytest.fixture
def offline_settings(south: OfflineHospital) -> AgentSettings:
    """The offline hospital's settings."""
    south.state.mkdir(exist_ok=True)
    (south.state / ".datavector-agent").touch()
    return make_settings("south", south.certificates, offline_dir=south.medium, state=south.state, policy="small")


@pytest.fixture
def run_relay(south: OfflineHospital, receiver: Serving, tmp_path: Path) -> Callable[[], None]:
    """A function that runs `datavector relay` on the medium."""
    settings = make_settings("serving", south.certificates, aggregator=receiver.address, state=tmp_path / "carrier")
    return lambda: relay_bundles(settings, south.medium)


@pytest.fixture
def small_medium(south: OfflineHospital, small_disk: Callable[[Path, int], None]) -> Path:
    """A medium of 1 MiB. Request this fixture before `delivered_vector`."""
    small_disk(south.medium, 1)
    return south.medium


@pytest.fixture
def delivered_vector(south: OfflineHospital, small_base: BaseModelFolder, tmp_path: Path) -> None:
    """Deliver the hospital's vector to the aggregator, and the confirmation back to the hospital."""
    south.sync()
    south.round_trip()
    south.queue_upload(write_random_vector(tmp_path / "tau", small_base), small_base)
    south.round_trip()


def renamed(pattern: str, direction: str) -> str:
    return pattern.format(way=direction, WAY=direction.upper())


def write_protect(medium: Path) -> None:
    subprocess.run(["mount", "-o", "remount,ro", str(medium)], check=True)


def fill(medium: Path) -> None:
    with suppress(OSError), (medium / "holiday.jpg").open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


# --- Renamed copies


@pytest.mark.parametrize("pattern", COPY_NAMES)
def test_newest_bundle_is_delivered_regardless_of_file_name(
    south: OfflineHospital, delivered_vector, run_relay, receiver, pattern: str
):
    earlier = south.bundle.read_bytes()
    queue_withdrawal(south)
    south.bundle.rename(south.medium / renamed(pattern, "from"))
    south.bundle.write_bytes(earlier)
    run_relay()
    assert consents(receiver) == [False]
    with south.open_client() as client:
        assert client.withdraw().vectors
    run_relay()  # the outdated copy causes no error


@pytest.mark.parametrize("pattern", COPY_NAMES)
def test_newest_reply_is_read_regardless_of_file_name(south: OfflineHospital, delivered_vector, pattern: str):
    earlier = south.reply.read_bytes()
    queue_withdrawal(south)
    south.relay()
    south.reply.rename(south.medium / renamed(pattern, "to"))
    south.reply.write_bytes(earlier)
    with south.open_client() as client:
        assert client.withdraw().vectors


def test_older_bundle_copy_does_not_deliver_withdrawn_vector(
    south: OfflineHospital, run_relay, receiver, small_base, tmp_path
):
    south.sync()
    south.round_trip()
    south.queue_upload(write_random_vector(tmp_path / "tau", small_base), small_base)
    shutil.copy(south.bundle, south.medium / "from-south (1).letter")
    queue_withdrawal(south)
    complete = south.bundle.read_bytes()
    south.bundle.write_bytes(complete[:-10])
    with pytest.raises(ArtifactError):
        run_relay()
    assert receiver.records.vectors() == [], "the older copy does not replace a damaged bundle"
    south.bundle.write_bytes(complete)
    run_relay()
    assert receiver.records.vectors() == []


def test_complete_copy_is_used_instead_of_truncated_bundle(
    south: OfflineHospital, delivered_vector, run_relay, receiver
):
    def copy_and_truncate(path: Path) -> None:
        shutil.copy(path, path.with_stem(f"{path.stem} 2"))
        path.write_bytes(path.read_bytes()[:-10])

    queue_withdrawal(south)
    copy_and_truncate(south.bundle)
    run_relay()
    copy_and_truncate(south.reply)
    with south.open_client() as client:
        assert client.withdraw().vectors


def test_empty_bundle_copy_is_reported_by_relay_and_hospital(south: OfflineHospital, run_relay, capsys):
    south.sync()
    (south.medium / "from-south (1).letter").touch()
    with pytest.raises(ArtifactError):
        run_relay()
    assert "from-south (1).letter is not delivered" in capsys.readouterr().out
    (south.medium / "to-south (1).letter").touch()
    with south.open_client() as client:
        assert client.describe().hospital == "south"
    assert "to-south (1).letter is not taken" in capsys.readouterr().out


def test_relay_serves_several_hospitals_and_ignores_unrelated_files(south: OfflineHospital, run_relay, capsys):
    shutil.copy(south.certificates / "north.crt", south.medium)
    shutil.copy(south.certificates / "ca.crt", south.medium)
    (south.medium / "from-west.letter").mkdir()
    (south.medium / "._from-south.letter").write_bytes(b"\0\5\26\7")
    (south.medium / "cover letter.txt").write_text("Dear colleagues")
    south.sync()
    south.bundle.rename(south.medium / "from-north.letter")
    run_relay()
    assert sorted(path.name for path in south.medium.glob("to-*")) == ["to-north.letter", "to-south.letter"]
    with south.open_client() as client:
        assert client.describe().hospital == "south"
    assert "is not" not in capsys.readouterr().out


# --- Certificates


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_aggregator_accepts_relayed_certificate_in_common_text_encodings(south: OfflineHospital, encoding: str):
    path = south.medium / "south.crt"
    path.write_bytes(ENCODINGS[encoding]((south.certificates / "south.crt").read_text()))
    south.relay(path)
    with south.open_client() as client:
        assert client.describe().hospital == "south"


@pytest.mark.parametrize("name", ["south.pem", "SOUTH.CRT", "south.cer"])
def test_relay_accepts_certificate_with_any_common_extension(south: OfflineHospital, run_relay, name: str):
    (certificate,) = load_certificates(south.certificates / "south.crt")
    (south.medium / name).write_bytes(certificate.public_bytes(Encoding.DER if name == "south.cer" else Encoding.PEM))
    run_relay()
    with south.open_client() as client:
        assert client.describe().hospital == "south"


def test_relay_strips_private_key_from_certificate_file(south: OfflineHospital, run_relay, monkeypatch):
    pem = (south.certificates / "south.crt").read_bytes()
    (south.medium / "south.crt").write_bytes(pem + (south.certificates / "south.key").read_bytes())
    sent = []
    send = Client.relay

    def record(client: Client, bundle: Path, *arguments: object) -> None:
        sent.append(bundle.read_bytes())
        send(client, bundle, *arguments)

    monkeypatch.setattr(Client, "relay", record)
    run_relay()
    assert sent == [pem]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_client_accepts_tls_files_in_common_text_encodings(south: OfflineHospital, receiver: Serving, encoding: str):
    for name in ("south.crt", "south.key", "ca.crt"):
        path = south.certificates / name
        path.write_bytes(ENCODINGS[encoding](path.read_text()))
    settings = make_settings("south", south.certificates, aggregator=receiver.address, state=south.state)
    with connect_to(settings, patience_seconds=0) as client:
        assert client.describe().hospital == "south"
        assert client.server_identity().endswith("/aggregator")


# --- Full and write-protected media


@pytest.mark.parametrize(
    ("make_unwritable", "cause"), [(fill, "no space left"), (write_protect, os.strerror(errno.EROFS))]
)
def test_withdrawal_is_delivered_even_if_reply_cannot_be_written(
    south: OfflineHospital, small_medium, delivered_vector, run_relay, receiver, capsys, make_unwritable, cause: str
):
    queue_withdrawal(south)
    south.reply.unlink()
    make_unwritable(small_medium)
    with pytest.raises(DataVectorError, match=cause) as failure:
        run_relay()
    assert consents(receiver) == [False]
    assert str(south.reply) in failure.value.message
    assert "from-south.letter is delivered, but its answer of " in capsys.readouterr().out


@pytest.mark.parametrize("make_unwritable", [fill, write_protect])
def test_withdrawal_is_confirmed_even_if_medium_is_unwritable(
    south, offline_settings, small_medium, delivered_vector, capsys, make_unwritable
):
    queue_withdrawal(south)
    south.relay()
    south.bundle.unlink()
    make_unwritable(small_medium)
    withdraw(offline_settings, base_digest="", reason="")
    assert "nothing leaves from here any more; to take part again" in capsys.readouterr().out


def test_withdrawal_is_recorded_locally_if_bundle_cannot_be_written(
    south: OfflineHospital, offline_settings, small_medium, delivered_vector
):
    write_protect(small_medium)
    with pytest.raises(DataVectorError, match=r"from-south\.letter cannot be written.*has NOT been told"):
        withdraw(offline_settings, base_digest="", reason="")
    assert not south.ledger.active_vectors()


def test_release_is_fetched_from_write_protected_medium(
    south: OfflineHospital,
    offline_settings,
    small_medium,
    delivered_vector,
    receiver,
    connect,
    small_base,
    tmp_path,
    capsys,
):
    vector = write_random_vector(tmp_path / "north", small_base, seed=2)
    upload(connect(receiver.address), vector, announce(vector, small_base))
    version = receiver.release()
    south.relay()
    write_protect(small_medium)
    fetch_release(offline_settings, tmp_path / "model", lambda _: None)
    printed = capsys.readouterr().out
    assert f"warning: {south.bundle} cannot be written" in printed
    assert f"{tmp_path / 'model'}: {version.name}" in printed


def test_fetch_reports_write_error_rather_than_not_ready_on_read_only_medium(
    south: OfflineHospital, offline_settings, small_medium, tmp_path
):
    write_protect(small_medium)
    with pytest.raises(DataVectorError, match=r"from-south\.letter cannot be written") as failure:
        fetch_release(offline_settings, tmp_path / "model", lambda _: None)
    assert not isinstance(failure.value, NotReady)


def test_write_error_on_medium_does_not_mask_earlier_error(south: OfflineHospital, small_medium):
    write_protect(small_medium)
    with pytest.raises(Unreachable), south.open_client():
        raise Unreachable("the first error", remedy="stays")


def test_bundle_on_full_medium_reuses_space_of_previous_bundle(
    south: OfflineHospital, small_medium, run_relay, receiver, small_base, tmp_path
):
    south.sync()
    south.round_trip()
    south.queue_upload(write_random_vector(tmp_path / "tau", small_base), small_base)
    fill(small_medium)
    queue_withdrawal(south)
    (small_medium / "holiday.jpg").unlink()
    run_relay()
    assert receiver.records.vectors() == []


def test_full_medium_error_states_required_space(south: OfflineHospital, small_medium):
    fill(small_medium)
    with pytest.raises(DiskFull, match="for 1 MiB"):
        south.sync()
