"""Letters between a hospital without a connection and a real receiver, carried by a reader."""

from __future__ import annotations

import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import Ledger
from agent.transport.offline_client import OfflineClient
from agent.transport.offline_spool import CALLS
from agent.transport.upload import upload
from aggregator.control.publishing import sign_release
from datavector.artifacts.base_model import BaseModel
from datavector.errors import (
    AlreadyWithdrawn,
    ArtifactError,
    CertificateError,
    DataVectorError,
    Denied,
    DiskFull,
    NotReady,
    OtherVersion,
    ProtocolError,
    Replaced,
    UsageError,
)
from datavector.pki.authority import issue_hospital
from datavector.release.checksums import hash_files
from datavector.release.signature import read_signature
from datavector.wire.v1.exchange_pb2 import BeginVisitRequest
from tests.agent.transport.test_withdrawal import OldSite
from tests.serving import Serving, announce, make_base, write_random_vector

pytestmark = pytest.mark.slow


class South:
    """A hospital that writes letters, and somebody who carries them."""

    def __init__(self, folder: Path, certificates: Path, carrier: Client) -> None:
        self.state, self.stick = folder / "state", folder / "stick"
        self.certificates, self.carrier = certificates, carrier
        self.stick.mkdir()
        self.letter, self.answer = (self.stick / f"{way}-south.letter" for way in ("from", "to"))
        self.ledger = Ledger(self.state / "ledger.jsonl")

    @contextmanager
    def at_work(self, **question: object) -> Iterator[OfflineClient]:
        """A run of a command."""
        files = (self.certificates / name for name in ("south.crt", "south.key", "ca.crt"))
        asked = BeginVisitRequest(policy="small", **question)  # type: ignore[arg-type]
        with OfflineClient(self.stick, self.state, asked, CertificateFiles(*files), ledger=self.ledger) as post:
            yield post

    def work(self) -> None:
        with self.at_work():
            pass

    def carry(self, letter: Path | None = None) -> None:
        self.carrier.relay(letter or self.letter, self.answer, lambda *_: None)

    def journey(self) -> None:
        self.carry()
        self.work()

    def send(self, path: Path, base: BaseModel, **changes: int) -> None:
        with self.at_work() as post:
            assert upload(post, path, announce(path, base, **changes)).vector == ""

    def states(self, what: str) -> list[str]:
        return [entry.state for entry in self.ledger.entries() if entry.what == what]


@pytest.fixture
def south(tmp_path: Path, authority: Path, receiver: Serving, connect: Callable[..., Client]) -> South:
    certificates = Path(shutil.copytree(authority, tmp_path / "certificates"))
    return South(tmp_path, certificates, connect(receiver.address, "serving", reading=True))


@pytest.fixture
def tau(tmp_path: Path, small_base: BaseModel) -> Path:
    return write_random_vector(tmp_path / "tau", small_base)


def test_a_certificate_is_enough_for_the_first_letter(south: South, receiver: Serving, small_base: BaseModel, tmp_path):
    south.carry(south.certificates / "south.crt")
    with south.at_work() as post:
        small, large = sorted(post.describe().policies, key=lambda policy: -len(policy.name))[::-1]
        (policy,) = (each for each in (small, large) if each.name == "small")
        for file in policy.base_files:
            post.fetch(file, tmp_path / file.name, base_digest=policy.base_digest)
            assert (tmp_path / file.name).read_bytes() == (small_base.path / file.name).read_bytes()
    assert not (receiver.store.root / "seen" / "south").exists(), "it has not called"


def test_without_an_answer_the_letter_is_to_be_carried(south: South, capsys):
    with (
        south.at_work() as post,
        pytest.raises(NotReady, match="the aggregator has not answered that yet; carry this"),
    ):
        post.describe()
    assert f"{south.letter} has nothing new: " in capsys.readouterr().out
    south.carry()
    with south.at_work() as post:
        assert post.describe().hospital == "south"


def test_a_vector_is_written_then_sent_then_there(south: South, receiver: Serving, small_base: BaseModel, tau: Path):
    south.work()
    south.journey()
    south.send(tau, small_base)
    assert south.states("vector") == ["sending", "written"]
    south.carry()
    (vector,) = receiver.records.vectors()
    assert (vector.spec.hospital, vector.spec.artifact.size) == ("south", tau.stat().st_size)
    assert south.states("vector") == ["sending", "written"], "nobody has told this hospital yet"
    with south.at_work() as post:
        assert upload(post, tau, announce(tau, small_base)).vector == vector.name
    assert south.states("vector") == ["sending", "written", "sent"]
    assert south.letter.stat().st_size < tau.stat().st_size


def test_a_hospital_trains_on_once_from_each_network(south: South, start_receiver, connect, tmp_path):
    base = make_base(tmp_path / "base", trained=("head", "mix", "rest"))
    receiver = start_receiver(base, store=tmp_path / "teaching")
    south.carrier = connect(receiver.address, "serving", reading=True)
    south.work()
    south.journey()
    south.send(write_random_vector(tmp_path / "south", base, seed=1), base)
    upload(
        connect(receiver.address), path := write_random_vector(tmp_path / "north", base, seed=2), announce(path, base)
    )
    south.carry()
    receiver.release()
    south.carry()
    with south.at_work() as post:
        network = post.begin_visit().network
        post.fetch(network.weights, tmp_path / "start", visit=network.version)
        info = announce(path := write_random_vector(tmp_path / "next", base, seed=3), base, sequence=2)
        info.start, info.generation = network.version, network.generation
        assert upload(post, path, info).vector == ""
        assert not post.begin_visit().HasField("network")
    south.carry()
    assert {vector.spec.start for vector in receiver.records.vectors()} == {None, network.version}


def test_a_call_of_a_newer_version_is_refused_alone(south: South, receiver: Serving, small_base, tau, monkeypatch):
    monkeypatch.setitem(CALLS, "Greet", "a greeting")
    south.work()
    south.journey()
    south.send(tau, small_base)
    with south.at_work() as post:
        post._spool.enqueue("Greet", hashlib.sha256(b"hello").hexdigest(), [b"hello"])
    south.carry()
    assert len(receiver.records.vectors()) == 1


def test_a_release_comes_whole_though_its_pages_were_just_written_anew(
    south: South, receiver: Serving, connect, small_base, tau, tmp_path, monkeypatch
):
    for hospital, seed in (("north", 1), ("west", 2)):
        path = write_random_vector(tmp_path / hospital, small_base, seed=seed)
        upload(connect(receiver.address, hospital), path, announce(path, small_base))
    version = receiver.release()
    page = receiver.store.release(version.name) / "report.html"
    page.write_text(page.read_text() + "half")
    signed = []

    def look(folder: Path, ca: Path) -> dict[str, str]:
        signed.append(read_signature(folder, ca))
        if len(signed) == 1:
            sign_release(version, receiver.store)  # a moment later
        return signed[-1]

    monkeypatch.setattr("aggregator.receiver.offline.read_signature", look)
    monkeypatch.setattr("aggregator.receiver.offline.QUERY_RETRY_SECONDS", 0.01)
    south.work()
    south.journey()
    south.carry()
    assert len(signed) == 2
    with south.at_work() as post:
        for file in post.describe_release("small").files:
            post.fetch(file, tmp_path / "model" / file.name)
    assert read_signature(tmp_path / "model", south.certificates / "ca.crt") == hash_files(tmp_path / "model")


def test_a_release_by_another_authoritys_signer_comes_too(
    south: South, receiver: Serving, connect, small_base, tmp_path, monkeypatch
):
    for hospital, seed in (("north", 1), ("west", 2)):
        path = write_random_vector(tmp_path / hospital, small_base, seed=seed)
        upload(connect(receiver.address, hospital), path, announce(path, small_base))
    receiver.release()
    monkeypatch.setattr("aggregator.receiver.offline.QUERY_RETRY_SECONDS", 0)
    monkeypatch.setattr("aggregator.receiver.offline.read_signature", lambda *_: {})
    south.work()
    south.journey()
    south.carry()
    with south.at_work() as post:
        for file in post.describe_release("small").files:
            post.fetch(file, tmp_path / "model" / file.name)


def test_a_lost_letter_costs_a_journey_and_nothing_else(south: South, receiver, small_base, tau):
    south.work()
    south.journey()
    south.send(tau, small_base)
    south.letter.unlink()
    south.work()
    south.carry()
    south.answer.unlink()
    south.work()
    south.journey()
    assert len(receiver.records.vectors()) == 1
    assert south.states("vector")[-1] == "sent"


def test_a_letter_that_is_carried_twice_does_no_harm_and_an_older_one_is_refused(
    south, receiver, small_base, tau, tmp_path
):
    south.work()
    south.journey()
    south.send(tau, small_base)
    old = Path(shutil.copy(south.letter, tmp_path / "old.letter"))
    south.carry()
    south.journey()
    assert south.states("vector")[-1] == "sent"
    with south.at_work() as post, pytest.raises(NotReady, match="has not answered that yet"):
        post.withdraw()
    withdrawal = Path(shutil.copy(south.letter, tmp_path / "withdrawal.letter"))
    south.journey()
    south.ledger.decide("rejoin")
    other = write_random_vector(tmp_path / "other", small_base, seed=2)
    south.send(other, small_base, sequence=2)
    south.journey()
    assert [vector.has_consent for vector in receiver.records.vectors()].count(True) == 1
    for letter in (old, withdrawal):
        with pytest.raises(Replaced, match="south has written a newer bundle; deliver that one"):
            south.carry(letter)
    assert [vector.has_consent for vector in receiver.records.vectors()].count(True) == 1


def test_a_withdrawal_counts_once_the_site_has_it(south, receiver, small_base, tau):
    south.work()
    south.journey()
    south.send(tau, small_base)
    south.journey()
    south.ledger.decide("withdrawal")
    with south.at_work() as post, pytest.raises(NotReady, match="the aggregator has not answered that yet"):
        post.withdraw()
    assert receiver.records.vectors()[0].has_consent
    south.carry()
    assert not receiver.records.vectors()[0].has_consent
    with south.at_work() as post:
        assert post.withdraw().vectors == [receiver.records.vectors()[0].name]
        with pytest.raises(AlreadyWithdrawn):
            upload(post, tau, announce(tau, small_base))


def withdrawn(south: South) -> None:
    """Writes a withdrawal into the letter."""
    south.ledger.decide("withdrawal")
    with south.at_work() as post, pytest.raises(NotReady):
        post.withdraw()


def granted(receiver: Serving) -> list[bool]:
    return sorted(vector.has_consent for vector in receiver.records.vectors())


@pytest.fixture
def again(south: South, receiver: Serving, small_base: BaseModel, tau: Path) -> Callable[[], None]:
    """A hospital whose vector is at the aggregator; withdraws it, takes part again, and writes another one."""
    south.work()
    south.journey()
    south.send(tau, small_base)
    south.journey()

    def change() -> None:
        withdrawn(south)
        south.ledger.decide("rejoin")
        south.send(write_random_vector(tau.with_name("other"), small_base, seed=2), small_base, sequence=2)

    return change


def test_a_withdrawal_whose_answer_was_lost_takes_no_later_vector_back(south: South, receiver: Serving, again):
    again()
    south.carry()
    assert granted(receiver) == [False, True]
    south.answer.unlink()
    south.work()
    south.journey()
    assert granted(receiver) == [False, True]


def test_a_site_that_is_killed_over_a_letter_withdraws_once(south: South, receiver: Serving, again, monkeypatch):
    again()
    with monkeypatch.context() as patched:
        patched.setattr("aggregator.receiver.offline.referenced_files", lambda _: 1 / 0)
        with pytest.raises(DataVectorError):
            south.carry()
    south.journey()
    assert granted(receiver) == [False, True]


def test_a_second_withdrawal_is_not_answered_by_the_first_one(south: South, receiver: Serving, again):
    again()
    south.journey()
    withdrawn(south)
    south.carry()
    assert granted(receiver) == [False, False]


def test_a_withdrawn_vector_leaves_no_more_after_a_rejoin(south: South, receiver: Serving, small_base, tau):
    south.work()
    south.journey()
    south.send(tau, small_base)
    south.ledger.decide("withdrawal")
    south.ledger.decide("rejoin")
    with (
        south.at_work() as post,
        pytest.raises(AlreadyWithdrawn, match="this vector was withdrawn; train with another"),
    ):
        upload(post, tau, announce(tau, small_base))
    south.carry()
    assert receiver.records.vectors() == []


def test_the_ledger_says_what_arrived_before_a_withdrawal(south: South, small_base, tau):
    south.work()
    south.journey()
    south.send(tau, small_base)
    south.carry()
    south.ledger.decide("withdrawal")
    south.work()
    assert south.states("vector")[-1] == "sent"


def test_a_damaged_withdrawal_does_not_become_one_of_everything(south: South, receiver: Serving, again):
    south.ledger.decide("withdrawal")
    with south.at_work() as post, pytest.raises(NotReady):
        post.withdraw("sha256:" + "0" * 64)
    (kept,) = (south.state / "post" / "calls").glob("Withdraw-*/*")
    kept.write_bytes(b"")
    south.journey()
    assert granted(receiver) == [True]


def test_each_policy_has_its_own_answers_and_a_guest_too(south: South):
    south.work()
    south.journey()
    south.journey()
    with south.at_work() as post:
        assert post.begin_visit("small").poll_seconds
        for ask in (lambda: post.begin_visit("large"), lambda: post.begin_visit("small", as_guest=True)):
            with pytest.raises(NotReady, match="has not answered that yet"):
                ask()
    south.journey()
    with south.at_work() as post:
        assert post.begin_visit("large").poll_seconds
        assert post.begin_visit("small", as_guest=True).poll_seconds


def test_releases_in_all_folders_are_asked_about_and_each_command_hears_of_its_own(
    south: South, receiver, connect, small_base, tau
):
    north = connect(receiver.address)
    upload(north, tau, announce(tau, small_base))
    north.withdraw()
    south.work()
    south.journey()
    for held in (["small-1", "small-2"], ["small-1"]):
        with south.at_work() as post, suppress(NotReady):
            post.begin_visit("small", held)
    south.journey()
    with south.at_work() as post:
        assert post.begin_visit("small", ["small-2"]).revoked == ["small-2"], "which the aggregator has no record of"


def test_a_busy_site_leaves_the_last_answers_as_they_are(south: South, receiver: Serving, capsys):
    south.work()
    south.journey()
    gate = receiver.receiver._gate
    gate._limits = gate._limits.model_copy(update={"calls": 1})
    south.carry()
    with south.at_work() as post:
        assert post.describe().hospital == "south"
    assert "the aggregator's reply to a question: the aggregator is busy" in capsys.readouterr().out


def test_a_site_whose_clock_was_ahead_is_heard_after_a_restore(south: South, receiver: Serving, monkeypatch, capsys):
    with monkeypatch.context() as patched:
        patched.setattr("datavector.pki.sealed_bundle.time.time", lambda: 4e9)
        south.work()
        south.journey()
    (receiver.store.root / "post" / "south.json").unlink()
    south.journey()
    assert "is not taken" not in capsys.readouterr().out


def test_what_was_written_before_a_withdrawal_leaves_no_more(south, receiver, small_base, tau):
    south.work()
    south.journey()
    south.send(tau, small_base)
    south.ledger.decide("withdrawal")
    south.work()
    assert south.letter.stat().st_size < tau.stat().st_size
    south.carry()
    assert receiver.records.vectors() == []


def test_a_denied_hospital_is_denied_whoever_carries_its_letter(
    south, start_receiver, small_base, tau, connect, tmp_path, capsys
):
    denied = tmp_path / "denied"
    denied.touch()
    receiver = start_receiver(small_base, store=tmp_path / "guarded", deny_list=denied)
    south.carrier = connect(receiver.address, "serving", reading=True)
    south.work()
    south.journey()
    south.send(tau, small_base)
    denied.write_text("south\n")
    south.carry()
    assert receiver.records.vectors() == []
    with south.at_work() as post, pytest.raises(Denied, match="on the deny list"):
        post.describe()
    with pytest.raises(Denied, match="on the deny list"):
        south.carry(south.certificates / "south.crt")


def test_a_damaged_answer_is_left_alone(south: South, capsys):
    south.work()
    south.carry()
    whole = south.answer.read_bytes()
    south.answer.write_bytes(whole[:-1000])
    south.work()
    assert "to-south.letter is not taken: the bundle was modified or truncated in transit; copy it again" in (
        capsys.readouterr().out
    )
    south.answer.write_bytes(whole)
    with south.at_work() as post:
        assert post.describe().hospital == "south"


def test_an_older_answer_is_left_alone(south: South, capsys):
    south.work()
    south.carry()
    old = south.answer.read_bytes()
    south.journey()
    south.answer.write_bytes(old)
    south.work()
    assert "to-south.letter is not taken: a newer one was here before" in capsys.readouterr().out


def test_somebody_elses_answer_cannot_be_read(south: South, capsys):
    south.carry(south.certificates / "north.crt")
    south.work()
    assert "to-south.letter is not taken: it is sealed for somebody else" in capsys.readouterr().out


def test_only_the_site_answers(south: South, capsys):
    south.work()
    shutil.copy(south.letter, south.answer)
    south.work()
    assert "to-south.letter is not taken: it is by south; do not trust it" in capsys.readouterr().out


def test_a_certificate_may_be_renewed_while_a_letter_travels(south: South, receiver, small_base, tau):
    south.work()
    south.journey()
    south.send(tau, small_base)
    issue_hospital(south.certificates, "south")
    south.journey()
    assert south.states("vector")[-1] == "sent"


def test_a_site_that_has_lost_its_key_asks_for_all_again(south: South, receiver, small_base, tau, capsys):
    south.work()
    south.journey()
    south.send(tau, small_base)
    (receiver.store.root / "post" / "key.pem").unlink()
    south.journey()
    assert "could not decrypt the last bundle, because it has lost the key; deliver the next" in capsys.readouterr().out
    south.journey()
    assert len(receiver.records.vectors()) == 1


def test_after_its_state_is_lost_a_hospital_goes_on_though_its_clock_was_set_back(south, small_base, tau, monkeypatch):
    south.work()
    south.journey()
    shutil.rmtree(south.state)
    south.answer.unlink()
    monkeypatch.setattr("datavector.pki.sealed_bundle.time.time", lambda: 1000.0)
    south.work()
    with pytest.raises(Replaced, match=r"if it is lost, deliver south.crt instead"):
        south.carry()
    south.carry(south.certificates / "south.crt")
    south.work()
    south.journey()
    south.send(tau, small_base)
    south.journey()
    assert south.states("vector")[-1] == "sent"


def test_a_reader_writes_no_letters(south: South):
    files = (south.certificates / name for name in ("serving.crt", "serving.key", "ca.crt"))
    with pytest.raises(UsageError, match="only hospitals write offline bundles"):
        OfflineClient(
            south.stick, south.state, BeginVisitRequest(), CertificateFiles(*files), ledger=south.ledger, reading=True
        )


def test_a_stick_that_is_gone_is_missed_before_and_after_the_work(south: South):
    south.stick.rmdir()
    with pytest.raises(UsageError, match="is no folder; plug in the removable medium"):
        south.work()
    south.stick.mkdir()
    with pytest.raises(UsageError, match="is gone, and no bundle is written; plug the medium in"), south.at_work():
        south.stick.rmdir()
    assert not south.stick.exists()


def test_a_full_stick_keeps_the_old_letter_and_loses_nothing(south, small_base, large_base, tmp_path, small_disk):
    south.work()
    south.journey()
    small_disk(south.stick, 1)
    south.work()
    before = south.letter.read_bytes()
    path = write_random_vector(tmp_path / "large", large_base)
    with pytest.raises(DiskFull):
        south.send(path, large_base)
    assert south.letter.read_bytes() == before
    assert south.states("vector") == ["sending", "written"]


def test_a_site_that_is_older_than_letters_says_so(south: South, authority: Path, connect):
    south.work()
    old = OldSite(authority, reads_fields=True)
    south.carrier = connect(old.address, "serving", reading=True)
    with pytest.raises(OtherVersion, match="too old for offline bundles; ask it to upgrade"):
        south.carry()
    old.server.stop(None)


def test_a_letter_that_is_too_large_is_refused(south: South, monkeypatch):
    south.work()
    monkeypatch.setattr("aggregator.receiver.offline.MAX_BUNDLE_BYTES", 100)
    with pytest.raises(ProtocolError, match="a bundle has at most 100 bytes"):
        south.carry()


@pytest.mark.parametrize(
    "content", [b"", b"no letter", b"-----BEGIN CERTIFICATE-----\nno\n-----END CERTIFICATE-----\n"]
)
def test_what_is_no_letter_is_refused(south: South, receiver: Serving, content: bytes):
    south.letter.write_bytes(content)
    with pytest.raises((ArtifactError, CertificateError)):
        south.carry()
    assert [path.name for path in (receiver.store.root / "post").iterdir()] == [], "nothing stays"


def test_only_a_letter_written_after_a_restore_confirms_consent(south: South, receiver: Serving, monkeypatch):
    south.work()
    unsealed = Path(shutil.copy(south.letter, south.stick.with_name("unsealed")))
    south.journey()
    restored_at = int(time.time()) + 100
    marker = receiver.store.root / "unconfirmed" / "south"
    marker.parent.mkdir()
    marker.touch()
    os.utime(marker, (restored_at, restored_at))
    for letter in (south.certificates / "south.crt", unsealed, south.letter, south.letter):
        south.carry(letter)
        assert marker.exists(), letter
    monkeypatch.setattr("agent.transport.offline_spool.next_sequence_number", lambda last: max(last, restored_at) + 1)
    south.work()
    (receiver.store.root / "post" / "key.pem").unlink()
    south.journey()
    assert marker.exists(), "the aggregator could not read that letter"
    south.carry()
    assert not marker.exists()
