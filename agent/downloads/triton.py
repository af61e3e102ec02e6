"""Drives a Triton Inference Server, so that it serves the release that counts, and none that was revoked.

Triton runs with `--model-control-mode=explicit`: it loads and unloads models when told so. Its model repository:

    NAME/config.pbtxt, labels.txt    NAME is the policy's name
    NAME/N/model.onnx                N grows, so that Triton loads a new release beside the old one
    NAME/N/release.json              says which release N is, and that the model is ours

Triton's index lists only what is in the repository, even if other models still answer. So a release's files stay until
the index says that Triton has let it go.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import quote, urlsplit

from prometheus_client import Gauge

from datavector.errors import DataVectorError, TryAgain, Unreachable, UsageError
from datavector.release import CONFIG, DESCRIPTION, LABELS, MODEL, UNFAMILIAR, UNFAMILIAR_OUTPUT
from datavector.utils.console import format_list, print_line
from datavector.utils.fs import atomic_write

CALL_SECONDS = 3.0  # Triton goes on with what takes longer
WAIT_SECONDS = 1.0  # for Triton to let a release go; after that, the next look finds out
LONGEST_REASON = 300  # characters; Triton may give a traceback
LARGEST_ANSWER = 1 << 24
UNFAMILIAR_CONFIG = f'output {{{{ name: "{UNFAMILIAR}" data_type: TYPE_FP32 dims: [ {{dims}} ] }}}}\n'
ADDRESS = "check that it runs, and that this is its HTTP port, which is 8000 by default"

READY, LOADING, UNAVAILABLE, NEVER = "READY", "LOADING", "UNAVAILABLE", ""  # states; there is also UNLOADING
GONE = UNAVAILABLE, NEVER


@dataclass(frozen=True)
class TritonCopy:
    """A release in Triton's repository.

    Attributes:
        folder: NAME/N.
        release: its version, such as lesions-0123456789.
    """

    folder: Path
    release: str

    @property
    def name(self) -> str:
        return self.folder.parent.name

    @property
    def whole(self) -> bool:
        """False if the copy was interrupted. The model comes last."""
        return (self.folder / Path(MODEL).name).is_file()

    def configure(self) -> None:
        """Gives the model this release's configuration. What is there stays, else Triton would load the model anew."""
        for file in (CONFIG, LABELS):
            target, content = self.folder.parent / file, (self.folder / file).read_bytes()
            if not target.is_file() or target.read_bytes() != content:
                target.write_bytes(content)

    def erase(self) -> None:
        (self.folder / Path(MODEL).name).unlink(missing_ok=True)  # before the file that says whose it is
        shutil.rmtree(self.folder)
        if not _versions(self.folder.parent):
            shutil.rmtree(self.folder.parent)


class Triton:
    """A Triton with its model repository, in which other people may have models, too.

    Args:
        address: of its HTTP port: localhost:8000, http://localhost:8000/.
        header: KEY=VALUE, as Triton's --http-restricted-api has it; empty for none.
        models: the repository.
        tell: prints a lasting state once, when it begins; "" ends it.
        answering: is 1 while a revoked release may still answer.
    Attributes:
        revoked: the releases that nobody may use any more, as the site last said.
    """

    def __init__(self, address: str, header: str, models: Path, tell: Callable[[str], None], answering: Gauge) -> None:
        self._connect, self.url = _parse(address)
        self._headers = _parse_header(header)
        self._models = models
        self._tell = tell
        self._answering = answering
        self._remedy = f"see its log; it must run with --model-control-mode=explicit --model-repository={models}"
        self._silent_since: datetime | None = None
        self._loading: TritonCopy | None = None  # if the call that loads it took too long
        self._served: TritonCopy | None = None
        self.revoked: Collection[str] = ()

    @property
    def releases(self) -> list[str]:
        """The releases in the repository. Triton may serve each of them."""
        return [copy.release for copy in self._copies()]

    def settle(self, release: Path | None) -> None:
        """Compares what Triton has with what it should have, and does what is due. Errors are printed, not raised.

        Args:
            release: folder of the release that counts; None if there is none.
        """
        troubles = []
        try:
            served = self._served if self._served and release and self._served.release == release.name else None
            self._end(self._ended(release), going_on=served.name if served else "")
            if release:
                served = self._serve(release)
                self._end([copy for copy in self._copies() if copy != served], going_on=served.name)
        except DataVectorError as error:
            troubles.append(str(error))
        except OSError as error:
            troubles.append(f"{self._models} cannot be used ({error.strerror})")
        left = [copy.release for copy in self._ended(release)]
        self._answering.set(bool(left))
        if left:
            troubles.insert(0, f"REVOKED, BUT {self.url} MAY STILL ANSWER WITH IT: {format_list(left)}")
        self._tell("; ".join(troubles))

    def _ended(self, release: Path | None) -> list[TritonCopy]:
        """The releases that must not answer any more."""
        return [copy for copy in self._copies() if release is None or copy.release in self.revoked]

    def _end(self, copies: Collection[TritonCopy], *, going_on: str) -> None:
        """Has Triton let releases go, and erases those that it has let go.

        Args:
            going_on: the model that Triton serves from a newer release. It lets the older one go by itself.
        """
        for name in {copy.name for copy in copies} - {going_on}:
            if not self._is_loading(name):  # Triton would unload it afterwards, and block one of its threads until then
                self._order(name, "unload")
        until = time.monotonic() + WAIT_SECONDS
        for copy in copies:
            while (state := self._state(copy)[0]) not in GONE and time.monotonic() < until:
                time.sleep(WAIT_SECONDS / 10)
            if state in GONE:
                copy.erase()
                print_line(f"{self.url} has let {copy.release} go; its files are erased")

    def _serve(self, release: Path) -> TritonCopy:
        """Has Triton serve a release. Returns its copy once that is ready.

        Raises:
            TryAgain: Triton refuses it, or is not done yet. An older release goes on until then.
        """
        for interrupted in [each for each in self._copies() if not each.whole]:
            interrupted.erase()
        copy = next((each for each in self._copies() if each.release == release.name), None) or self._put(release)
        state, reason = self._state(copy)
        begun, self._loading = copy == self._loading, None
        refusal = reason if begun and state == UNAVAILABLE else ""
        if not refusal and state != LOADING and (state != READY or copy != self._served):
            try:
                copy.configure()
                self._order(copy.name, "load")
            except TryAgain as error:
                refusal = error.message
            state, _ = self._state(copy)
        if refusal:
            if state != READY:  # else Triton takes no orders, and would go on with what is erased
                self._take_back(copy)
            raise TryAgain(f"{copy.release} cannot be served: {refusal}", remedy=self._remedy)
        if state != READY:
            self._loading = copy
            raise TryAgain(f"{self.url} is loading {copy.release}", remedy="what it served before answers until then")
        if copy != self._served:
            print_line(f"{self.url} serves {copy.release} as version {copy.folder.name} of model {copy.name}")
        self._served = copy
        return copy

    # --- The repository

    def _copies(self) -> list[TritonCopy]:
        """Our releases in the repository, the newest of a model last."""
        copies = {}
        for path in self._models.glob(f"*/*/{DESCRIPTION}"):
            with suppress(OSError, ValueError, KeyError, TypeError):
                release = str(json.loads(path.read_bytes())["version"])
                copies[int(path.parent.name), path] = TritonCopy(path.parent, release)
        return [copy for _, copy in sorted(copies.items())]

    def _put(self, release: Path) -> TritonCopy:
        model = self._models / release.name.rpartition("-")[0]
        ours = {copy.folder for copy in self._copies()}
        if any(path.parent not in ours for path in model.glob("[0-9]*/[!.]*")):
            raise TryAgain(f"{model} is somebody else's model", remedy="move it, or give it another name")
        copy = TritonCopy(model / str(max(_versions(model), default=0) + 1), release.name)
        with atomic_write(copy.folder / DESCRIPTION) as file:  # first, so that whatever follows is known to be ours
            file.write((release / DESCRIPTION).read_bytes())
        for name in (CONFIG, LABELS):
            shutil.copyfile(release / name, copy.folder / name)
        description = json.loads((release / DESCRIPTION).read_bytes())
        if description.get("unfamiliar"):
            dims = "-1, 1" if "pictures" in description else "1"  # Triton adds the batch, which a case does not have
            with (copy.folder / CONFIG).open("a", encoding="utf-8") as config:
                config.write(UNFAMILIAR_CONFIG.format(dims=dims))
            with atomic_write(copy.folder / Path(MODEL).name) as file:
                file.write((release / MODEL).read_bytes() + UNFAMILIAR_OUTPUT)
            return copy
        try:
            os.link(release / MODEL, copy.folder / Path(MODEL).name)
        except OSError:  # the file system has no hard links
            shutil.copyfile(release / MODEL, copy.folder / Path(MODEL).name)
        return copy

    def _take_back(self, refused: TritonCopy) -> None:
        """Erases a release that Triton refuses. The one before it goes on, even if Triton was restarted meanwhile."""
        refused.erase()
        before = [copy for copy in self._copies() if copy.name == refused.name][-1:]
        for copy in before:
            copy.configure()
            if self._state(copy)[0] != READY:
                self._order(copy.name, "load")

    # --- The protocol

    def _order(self, name: str, what: str) -> None:
        """Has Triton `load` or `unload` a model. It may still be at it afterwards: the index tells.

        Raises:
            TryAgain: Triton refuses.
        """
        with suppress(Unreachable):
            self._post(f"models/{quote(name)}/{what}")

    def _is_loading(self, name: str) -> bool:
        with suppress(TryAgain):  # one bad link in the repository spoils the index
            return any(model.get("state") == LOADING for model in self._index() if model.get("name") == name)
        return False

    def _state(self, copy: TritonCopy) -> tuple[str, str]:
        """The state of a release in Triton, and the reason for it."""
        model = [each for each in self._index() if each.get("name") == copy.name]
        if not model:  # it lists whatever is in its repository
            raise TryAgain(f"{self.url} does not see {copy.folder.parent}", remedy=self._remedy)
        found = next((each for each in model if each.get("version") == copy.folder.name), {})
        return str(found.get("state", NEVER)), str(found.get("reason", ""))

    def _index(self) -> list[dict[str, object]]:
        """Triton's versions of all models in its repository, and the models that it has never loaded."""
        with suppress(ValueError, RecursionError):
            index = json.loads(self._post("index"))
            if isinstance(index, list) and all(isinstance(each, dict) for each in index):
                return index
        raise TryAgain(f"{self.url} does not answer as a Triton", remedy=ADDRESS)

    def _post(self, what: str) -> bytes:
        """Calls the model repository extension of the v2 protocol.

        Raises:
            Unreachable: nobody answers in time.
            TryAgain: Triton refuses.
        """
        connection = self._connect(timeout=CALL_SECONDS)
        try:
            connection.request("POST", f"/v2/repository/{what}", headers=self._headers)
            answer = connection.getresponse()
            content = answer.read(LARGEST_ANSWER)
        except (OSError, HTTPException) as error:
            self._silent_since = self._silent_since or datetime.now(UTC)
            since, reason = f"{self._silent_since:%Y-%m-%d %H:%M:%S}Z", getattr(error, "strerror", None) or error
            raise Unreachable(f"{self.url} has not answered since {since} ({reason})", remedy=ADDRESS) from error
        finally:
            connection.close()
        self._silent_since = None
        if answer.status != HTTPStatus.OK:
            reason = " ".join(content.decode(errors="replace").split())[:LONGEST_REASON]
            raise TryAgain(f"{self.url} answers {answer.status} {reason}", remedy=self._remedy)
        return content


def _versions(model: Path) -> list[int]:
    return [int(path.name) for path in model.glob("*") if path.name.isdecimal()]


def _parse(address: str) -> tuple[Callable[..., HTTPConnection], str]:
    """A way to connect to an address, and its URL.

    Raises:
        UsageError: it is none.
    """
    try:
        parts = urlsplit(address if "://" in address else f"http://{address}")
        kind = {"http": HTTPConnection, "https": HTTPSConnection}[parts.scheme]
        host, port = (parts.hostname or "").encode("idna").decode(), parts.port
        if not host or parts.path.strip("/") or parts.query or parts.username:
            raise ValueError(address)
    except (KeyError, ValueError) as error:
        raise UsageError(f"--triton {address} is no address", remedy="give one such as localhost:8000") from error
    return partial(kind, host, port), f"{parts.scheme}://{parts.netloc}"


def _parse_header(header: str) -> dict[str, str]:
    if header and not re.fullmatch(r"[\w-]+=[ -~]+", header, re.ASCII):
        raise UsageError("--triton-header is not KEY=VALUE", remedy="write it as in Triton's --http-restricted-api")
    key, _, value = header.partition("=")
    return {key: value} if key else {}
