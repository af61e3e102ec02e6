"""The letters of a hospital without a connection, and what is known between them.

A call is kept here, and goes into every letter until the site has answered it. So a lost letter costs a journey, and
nothing else.

    calls/METHOD-SHA256/    the messages of a call without an answer, one file each
    asked/                  questions that each letter has, by method and subject
    replies/                what the site has answered last, likewise
    files/SHA256            the files that its answers name
    key.pem                 opens the site's letters
    post.json               the site's key, and the numbers of the last letters
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import Message
from pydantic import BaseModel

from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import Ledger
from agent.transport.removable_media import copy_from_medium, copy_to_medium, original_stem, scan
from datavector.errors import (
    ArtifactError,
    CertificateError,
    DataVectorError,
    DiskFull,
    InternalError,
    TryAgain,
    UsageError,
)
from datavector.pki.certificate import AGGREGATOR, Bearer, load_key, minute
from datavector.pki.sealed_bundle import (
    Letter,
    digest_of,
    next_number,
    own_key,
    pack_key,
    read_letter,
    unpack_key,
    write_letter,
)
from datavector.utils.console import format_list, print_line
from datavector.utils.fs import atomic_write, disk_full_at, fsync, locked, sha256_file, write_json
from datavector.wire.error_status import read_refusal
from datavector.wire.offline_bundles import files_named, subject_of
from datavector.wire.v1.exchange_pb2 import (
    BeginVisitReply,
    BeginVisitRequest,
    DescribeReleaseReply,
    DescribeReleaseRequest,
    DescribeReply,
    DescribeRequest,
    Part,
    UploadReply,
    VectorInfo,
    VisitReply,
    WithdrawReply,
    WithdrawRequest,
)

QUESTIONS: dict[str, type[Any]] = {  # asked in every letter, with their replies
    "Describe": DescribeReply,
    "BeginVisit": BeginVisitReply,
    "DescribeRelease": DescribeReleaseReply,
}
CALLS = {  # in the order in which the site shall hear them
    "Withdraw": "a withdrawal",
    "RepeatWithdrawal": "an earlier withdrawal",
    "Upload": "a vector",
    "BeginUpload": "an announcement",
    "CompleteVisit": "a look",
    "PreviewWithdrawal": "a question",
}
MOST_ASKED = 8  # questions; older ones are asked no more
MOST_HELD = 100  # releases of which other commands know
REQUESTS: dict[str, type[Any]] = {
    "BeginUpload": VectorInfo,
    "Withdraw": WithdrawRequest,
    "RepeatWithdrawal": WithdrawRequest,
    "PreviewWithdrawal": WithdrawRequest,
}
PASSING = (DiskFull, InternalError, TryAgain)  # refusals after which a call goes into the next letter, too
_SHA256 = re.compile("[0-9a-f]{64}")


class _Known(BaseModel):
    """What `post.json` has.

    Attributes:
        site: the key for which letters to the site are sealed; "" before it has written.
        taken, written: numbers of the last letters from and to the site.
    """

    format: str = "datavector-post/1"
    site: str = ""
    taken: int = 0
    written: int = 0


class Letterbox:
    """What was called without an answer, and what the site has answered last.

    Args:
        state: the agent's state folder, where all this has a folder of its own.
        letters: the folder in which letters come and go, such as a stick.
        question: what every letter asks about releases.
    """

    def __init__(
        self,
        state: Path,
        letters: Path,
        question: BeginVisitRequest,
        hospital: Bearer,
        files: CertificateFiles,
        ledger: Ledger,
    ) -> None:
        self._root, self._bases, self._letters = state / "post", state / "bases", letters
        self._key = self._root / "key.pem"
        self._question, self._hospital, self._files, self._ledger = question, hospital, files, ledger
        for name in ("calls", "asked", "replies", "files"):
            (self._root / name).mkdir(mode=0o700, parents=True, exist_ok=True)

    # --- Between letters

    def keep(self, method: str, sha256: str, messages: Iterable[bytes]) -> None:
        """Puts a call into the next letters, until it is answered."""
        folder, half = self._root / "calls" / f"{method}-{sha256}", self._root / "half"
        with locked(self._root / "lock"), disk_full_at(half):
            shutil.rmtree(half, ignore_errors=True)
            half.mkdir()
            for number, message in enumerate(messages):
                (half / f"{number:06}").write_bytes(message)
                fsync(half / f"{number:06}")
            shutil.rmtree(folder, ignore_errors=True)
            half.rename(folder)
            fsync(folder.parent)

    def forget(self, method: str) -> None:
        """Takes the calls of a method out again."""
        for call in (self._root / "calls").glob(f"{method}-*"):
            shutil.rmtree(call)

    def ask(self, method: str, request: Any) -> bytes | None:
        """What the site has answered last to a question, which from now on each letter has; None if it has not."""
        subject = self._subject(request)
        path = self._root / "asked" / f"{method}-{subject}"
        if isinstance(request, BeginVisitRequest) and path.is_file():  # other commands know of other releases
            before = BeginVisitRequest.FromString(path.read_bytes()).held
            request.held.extend(sorted({*before} - {*request.held})[-MOST_HELD:])
        _write(path, request)
        return self.reply(method, subject)

    def reply(self, method: str, subject: str, *, once: bool = False) -> bytes | None:
        """What the site has answered last; None if it has not.

        Args:
            subject: as `subject_of` has it.
            once: forgets the answer.
        Raises:
            DataVectorError: the site has refused it.
        """
        path = self._root / "replies" / f"{method}-{subject}"
        if not path.is_file():
            return None
        part = Part.FromString(path.read_bytes())
        if once or (part.HasField("refusal") and method not in QUESTIONS):
            path.unlink()
        if part.HasField("refusal"):
            raise read_refusal(part.refusal)
        return part.message

    def acted_on(self, *fields: str) -> None:
        """Takes out of the last news about releases what this hospital has acted on."""
        path = self._root / "replies" / f"BeginVisit-{self._subject(self._question)}"
        if path.is_file():
            part = Part.FromString(path.read_bytes())
            begun = BeginVisitReply.FromString(part.message)
            for field in fields:
                begun.ClearField(field)
            part.message = begun.SerializeToString()
            _write(path, part)

    def _subject(self, request: Any) -> str:
        """What a question is about. To name the only policy is to name none."""
        policies = [policy.name for policy in self._replied("Describe") for policy in policy.policies]
        if [getattr(request, "policy", "")] == policies:
            request = type(request).FromString(request.SerializeToString())
            request.ClearField("policy")
        return subject_of(request)

    def file(self, sha256: str) -> Path | None:
        """A file that has come with a letter."""
        path = self._root / "files" / sha256
        return path if path.is_file() else None

    def knows_site(self) -> bool:
        """True once the site has written, so that something can be sealed for it."""
        return bool(self._known().site)

    # --- A letter comes

    def take(self) -> None:
        """Take the newest letter of the site, if it is new. A letter that cannot be read is named, and left alone."""
        if not self._letters.is_dir():
            raise UsageError(f"{self._letters} is no folder", remedy="plug in the stick, or make the folder")
        with locked(self._root / "lock"):
            self._take_newest()
        if last := self._known().taken:
            print_line(f"the aggregation site wrote last on {minute(datetime.fromtimestamp(last, UTC))}")

    def _take_newest(self) -> None:
        stem = f"to-{self._hospital.name}"
        contents = scan(self._letters)
        recipients = {digest_of(key.public_key()) for key in self._keys()}
        letters = [
            letter
            for letter in contents.bundles
            if letter.sealed_for in recipients or original_stem(letter.path) == stem
        ]
        unreadable = {path: error for path, error in contents.unreadable.items() if original_stem(path) == stem}
        for path, error in unreadable.items():
            print_line(f"{path.name} is not taken: {error}")
        taken = self._known().taken
        if taken and not letters and not unreadable:
            print_line(f"{self._letters / stem}.letter is not there: is this the right stick?")
        for letter in letters:
            if letter.number == taken:
                return
            try:
                self._take(letter.path)
                return
            except (DataVectorError, OSError) as error:  # another copy, or an earlier letter, may do
                print_line(f"{letter.path.name} is not taken: {error}")

    def _take(self, path: Path) -> None:
        arrived, coming, known = self._root / "arrived", self._root / "coming", self._known()
        copy_from_medium(path, arrived)
        letter = read_letter(arrived, self._files.ca)
        if letter.bearer != Bearer(self._hospital.trust_domain, AGGREGATOR):
            raise CertificateError(f"it is by {letter.bearer}", remedy="do not trust it: ask the aggregation site")
        if letter.number < known.taken:
            raise TryAgain("a newer one was here before", remedy="carry this hospital's letter to the site again")
        opener = self._opener(letter)
        shutil.rmtree(coming, ignore_errors=True)
        coming.mkdir()
        for old in (self._root / "replies").glob("PreviewWithdrawal-*"):
            old.unlink()
        for content in letter.parts(opener):
            part = Part.FromString(content)
            if part.method != "Fetch":
                self._hear(part)
            elif _SHA256.fullmatch(part.call):
                with disk_full_at(coming), (coming / part.call).open("ab" if part.message else "wb") as half:
                    half.write(part.message)  # a file begins with nothing
        for file in coming.iterdir():
            if sha256_file(file) == file.name:  # a file ends early if its version is revoked meanwhile
                file.replace(self._root / "files" / file.name)
        known.site, known.taken = pack_key(letter.reply_to), letter.number
        known.written = max(known.written, letter.answers)  # a state folder may be lost, and the clock set back
        self._note(known)
        named = self._named()
        for file in (self._root / "files").iterdir():
            if file.name not in named:
                file.unlink()
        shutil.rmtree(coming)
        arrived.unlink()

    def _keys(self) -> tuple[ec.EllipticCurvePrivateKey, ...]:
        return own_key(self._key), load_key(self._files.key)

    def _opener(self, letter: Letter) -> ec.EllipticCurvePrivateKey:
        """The key that opens a letter: this hospital's own, or for the first one that of its certificate."""
        for key in self._keys():
            if letter.opens_with(key):
                return key
        raise ArtifactError(
            "it is sealed for somebody else, or for a certificate that was renewed",
            remedy="carry this hospital's letter to the site, which then writes anew",
        )

    def _hear(self, part: Part) -> None:
        """Takes note of an answer."""
        if not part.method:  # about the letter as a whole
            print_line(str(read_refusal(part.refusal)))
            return
        refusal = read_refusal(part.refusal) if part.HasField("refusal") else None
        may_pass = isinstance(refusal, PASSING)
        if not _SHA256.fullmatch(part.call) or part.method not in (*QUESTIONS, *CALLS):
            return
        if part.method not in ("BeginUpload", "PreviewWithdrawal", *QUESTIONS) or may_pass:
            print_line(f"the aggregation site on {CALLS.get(part.method, 'a question')}: {refusal or _in_words(part)}")
        if may_pass:
            return
        if part.method in QUESTIONS:
            _write(self._root / "replies" / f"{part.method}-{part.call}", part)
            return
        self._ledger.answered(part.call, taken=refusal is None)
        call = self._root / "calls" / f"{part.method}-{part.call}"
        if call.is_dir():
            if kind := REQUESTS.get(part.method):
                subject = subject_of(kind.FromString((call / f"{0:06}").read_bytes()))
                _write(self._root / "replies" / f"{part.method}-{subject}", part)
            shutil.rmtree(call)

    # --- A letter goes

    def write(self) -> None:
        """Writes this hospital's letter, in place of an older one.

        Raises:
            DataVectorError: the medium is gone, full or write-protected. All calls stay for the next letter.
        """
        if not self._letters.is_dir():
            raise UsageError(
                f"{self._letters} is gone, and no letter is written", remedy="plug the stick in, and run this again"
            )
        path, questions = self._letters / f"from-{self._hospital.name}.letter", self._questions()
        leaving = self._root / "leaving"
        with locked(self._root / "lock"):
            known, calls = self._known(), [*self._calls()]
            known.written = next_number(known.written)
            self._note(known)
            site = unpack_key(known.site) if known.site else None
            with (
                atomic_write(leaving) as file,
                write_letter(
                    file,
                    self._files.certificate,
                    self._files.key,
                    number=known.written,
                    answers=known.taken,
                    to=site,
                    reply_to=own_key(self._key).public_key(),
                ) as seal,
            ):
                if site:
                    seal(Part(held=self._needless()).SerializeToString())
                    for call in calls:
                        method, _, sha256 = call.name.partition("-")
                        for message in sorted(call.iterdir()):
                            seal(Part(method=method, call=sha256, message=message.read_bytes()).SerializeToString())
                    for part in questions:
                        seal(part.SerializeToString())
            try:
                copy_to_medium(leaving, path)
            finally:
                leaving.unlink()
        size, methods = f"{path.stat().st_size:,} bytes", {each.name.partition("-")[0] for each in calls}
        if news := format_list([CALLS[method] for method in CALLS if method in methods - {"BeginUpload"}]):
            print_line(f"carry {path} to the aggregation site: {size}, {news}")
        else:
            print_line(f"{path} has nothing new: {size}; carry it to hear from the aggregation site")

    def _calls(self) -> Iterator[Path]:
        """The calls without an answer, as far as this hospital still consents to them. Damaged ones are removed."""
        order = [*CALLS]
        for call in sorted((self._root / "calls").iterdir(), key=lambda each: order.index(each.name.partition("-")[0])):
            method, _, sha256 = call.name.partition("-")
            # Half a withdrawal would take back more than a whole one.
            is_whole = method == "Upload" or sha256_file(call / f"{0:06}") == sha256
            if is_whole and self._ledger.may_leave(sha256):
                yield call
            else:
                shutil.rmtree(call)

    def _questions(self) -> Iterator[Part]:
        """The questions of this run, and of the last others."""
        release = DescribeReleaseRequest(policy=self._question.policy)
        standing = {"Describe": DescribeRequest(), "BeginVisit": self._question, "DescribeRelease": release}
        for method, request in standing.items():
            if not (self._root / "asked" / f"{method}-{self._subject(request)}").is_file():
                self.ask(method, request)
        asked = sorted((self._root / "asked").iterdir(), key=lambda path: path.stat().st_mtime)
        for path in asked[:-MOST_ASKED]:
            path.unlink()
        for path in sorted(asked[-MOST_ASKED:], key=lambda path: path.name):
            method, _, subject = path.name.partition("-")
            yield Part(method=method, call=subject, message=path.read_bytes())

    def _needless(self) -> set[str]:
        """The digests of files that need not come: they are here, or belong to the base models of other policies."""
        own, others = set[str](), set[str]()
        for policy in (policy for reply in self._replied("Describe") for policy in reply.policies):
            is_own = self._question.policy in ("", policy.name)
            (own if is_own else others).update(file.sha256 for file in policy.base_files)
        return {file.name for file in (self._root / "files").iterdir()} | self._in_bases() | (others - own)

    def _named(self) -> set[str]:
        """The digests of the files that the last answers name, and that are nowhere else here."""
        replies = (reply for method in QUESTIONS for reply in self._replied(method))
        return {file.sha256 for reply in replies for _, file in files_named(reply)} - self._in_bases()

    def _replied(self, method: str) -> list[Any]:
        """The last answers to the questions of a method, without refusals."""
        parts = (Part.FromString(path.read_bytes()) for path in (self._root / "replies").glob(f"{method}-*"))
        return [QUESTIONS[method].FromString(part.message) for part in parts]

    def _in_bases(self) -> set[str]:
        return {sha256_file(file) for file in self._bases.glob("*/*") if file.is_file()}

    def _known(self) -> _Known:
        path = self._root / "post.json"
        return _Known.model_validate_json(path.read_bytes()) if path.is_file() else _Known()

    def _note(self, known: _Known) -> None:
        write_json(self._root / "post.json", known.model_dump(), mode=0o600)


def _in_words(part: Part) -> str:
    if part.method == "Upload":
        return f"it has {UploadReply.FromString(part.message).vector}"
    if part.method == "CompleteVisit":
        return VisitReply.FromString(part.message).said
    reply = WithdrawReply.FromString(part.message)
    return f"withdrawn: {format_list(reply.vectors) or 'nothing'}; revoked: {format_list(reply.revoked_versions) or 'nothing'}"


def _write(path: Path, message: Message) -> None:
    with atomic_write(path, mode=0o600) as file:
        file.write(message.SerializeToString())
