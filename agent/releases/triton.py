"""Manages a Triton Inference Server, so that it serves the current release and never a revoked one.

Triton runs with `--model-control-mode=explicit`, so it loads and unloads models on request. Its model repository:

    NAME/config.pbtxt, labels.txt    NAME is the name of the merge policy that produced the release
    NAME/N/model.onnx                N increases, so that Triton loads a new release beside the old one
    NAME/N/release.json              identifies the release, and marks the version as managed by DataVector

Triton's index lists only what is in the repository, even if other models are still being served. So a release's files
stay until the index shows that Triton has unloaded it.
"""

import json
import logging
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
from typing import Literal
from urllib.parse import quote, urlsplit

from prometheus_client import Gauge

from datavector.errors import DataVectorError, TryAgain, Unreachable, UsageError
from datavector.release import (
    DESCRIPTION_FILE,
    LABELS_FILE,
    MODEL_FILE,
    TRITON_CONFIG_FILE,
)
from datavector.release.triton_model import copy_for_triton
from datavector.utils.console import format_list
from datavector.utils.digest_cache import cached_sha256
from datavector.utils.fs import atomic_write
from datavector.utils.paths import glob, is_file

logger = logging.getLogger(__name__)

CALL_SECONDS = 3.0  # HTTP timeout; Triton continues a load or unload that takes longer
UNLOAD_WAIT_SECONDS = 1.0  # a slower unload is noticed by the next poll
MAX_REASON_CHARACTERS = 300  # Triton may send a traceback
MAX_RESPONSE_BYTES = 1 << 24
ADDRESS_REMEDY = "check that it runs, and that this is its HTTP port, which is 8000 by default"

# States of a model version in Triton's index. There is also UNLOADING.
READY = "READY"
LOADING = "LOADING"
UNAVAILABLE = "UNAVAILABLE"
NEVER_LOADED = ""
NOT_SERVING = (UNAVAILABLE, NEVER_LOADED)


@dataclass(frozen=True)
class TritonCopy:
    """A release's copy in Triton's repository.

    Attributes:
        folder: NAME/N.
        release: the release's version, such as lesions-0123456789.
    """

    folder: Path
    release: str

    @property
    def name(self) -> str:
        """The model's name in Triton."""
        return self.folder.parent.name

    @property
    def model_file(self) -> Path:
        return self.folder / Path(MODEL_FILE).name

    @property
    def is_complete(self) -> bool:
        """False if copying was interrupted. The model file is written last."""
        return is_file(self.model_file)

    def is_of(self, release: Path) -> bool:
        """Whether it has this release's model. That changes once, with its detector's threshold."""
        if self.release != release.name:
            return False
        is_final = b'"oodLimits"' not in (release / DESCRIPTION_FILE).read_bytes()  # its copy may have other bytes
        return is_final or cached_sha256(self.model_file) == cached_sha256(release / MODEL_FILE)

    def update_description(self, release: Path) -> None:
        """Copy `release.json` if it has changed, as its thresholds do with each evaluation."""
        _copy_if_changed(release / DESCRIPTION_FILE, self.folder / DESCRIPTION_FILE)

    def install_config(self) -> None:
        """Make this release's configuration the model's. Identical files are not rewritten, to avoid a reload."""
        for file in (TRITON_CONFIG_FILE, LABELS_FILE):
            _copy_if_changed(self.folder / file, self.folder.parent / file)

    def delete(self) -> None:
        """Delete this copy, and the model's folder if no other version is left in it."""
        self.model_file.unlink(missing_ok=True)  # before release.json, which marks the folder as managed
        shutil.rmtree(self.folder)
        if not _version_numbers(self.folder.parent):
            shutil.rmtree(self.folder.parent)


class Triton:
    """A Triton server and its model repository, which may also contain unrelated models.

    Args:
        address: its HTTP endpoint, such as localhost:8000 or http://localhost:8000/.
        header: KEY=VALUE of Triton's --http-restricted-api; empty for none.
        models: the model repository.
        on_status: called after each `reconcile` with the current problems ("" for none) and their log level.
        revoked_gauge: set to 1 while a revoked release may still be served.
    Attributes:
        revoked: the revoked releases, as the aggregator last reported them.
    """

    def __init__(
        self,
        address: str,
        header: str,
        models: Path,
        on_status: Callable[[str, int], None],
        revoked_gauge: Gauge,
        max_stale_days: float = 0,
    ) -> None:
        self._connect, self.url = _parse_address(address)
        self._headers = _parse_header(header)
        self._models = models
        self._on_status = on_status
        self._revoked_gauge = revoked_gauge
        self._remedy = f"see its log; it must run with --model-control-mode=explicit --model-repository={models}"
        self._unreachable_since: datetime | None = None
        self._loading: TritonCopy | None = None  # set if the load request timed out
        self._served: TritonCopy | None = None
        self.revoked: Collection[str] = ()
        self.max_stale_days = max_stale_days  # without contact with the aggregator; 0 for no limit

    @property
    def releases(self) -> list[str]:
        """The releases in the repository, any of which Triton may be serving."""
        return [copy.release for copy in self._copies()]

    def reconcile(self, release: Path | None) -> None:
        """Make Triton serve `release` and no other release. Problems go to `on_status` instead of being raised.

        Args:
            release: folder of the release to serve; None to serve none.
        """
        problems = []
        try:
            active_model = ""
            if self._served and release and self._served.release == release.name:
                active_model = self._served.name
            self._unload(self._forbidden_copies(release), active_model=active_model)
            if release:
                served = self._serve(release)
                self._unload([copy for copy in self._copies() if copy != served], active_model=served.name)
        except DataVectorError as error:
            problems.append(str(error))
        except OSError as error:
            problems.append(f"{self._models} cannot be used ({error.strerror})")
        still_loaded = [copy.release for copy in self._forbidden_copies(release)]
        self._revoked_gauge.set(1 if still_loaded else 0)
        if still_loaded:
            # Users' log rules match either phrase.
            warning = f"REVOKED, BUT {self.url} MAY STILL ANSWER WITH IT, AND MAY STILL SERVE IT"
            problems.insert(0, f"{warning}: {format_list(still_loaded)}")
        self._on_status("; ".join(problems), logging.CRITICAL if still_loaded else logging.WARNING)

    def _forbidden_copies(self, release: Path | None) -> list[TritonCopy]:
        """List the copies that must not be served: the revoked ones, or all if there is no current release."""
        return [copy for copy in self._copies() if release is None or copy.release in self.revoked]

    def _unload(self, copies: Collection[TritonCopy], *, active_model: str) -> None:
        """Ask Triton to unload `copies`, and delete those that it has unloaded.

        Args:
            active_model: the model that already serves a newer release. Triton unloads its older versions by itself.
        """
        for name in {copy.name for copy in copies} - {active_model}:
            if not self._is_loading(name):  # the request would block a thread of Triton until the load has ended
                self._request(name, "unload")
        deadline = time.monotonic() + UNLOAD_WAIT_SECONDS
        for copy in copies:
            state, _ = self._state(copy)
            while state not in NOT_SERVING and time.monotonic() < deadline:
                time.sleep(UNLOAD_WAIT_SECONDS / 10)
                state, _ = self._state(copy)
            if state in NOT_SERVING:
                copy.delete()
                logger.info("%s has unloaded %s; its files are deleted", self.url, copy.release)

    def _serve(self, release: Path) -> TritonCopy:
        """Make Triton serve a release, and return its copy once that is ready.

        Raises:
            TryAgain: Triton rejects the release, or is still loading it. An older release is served meanwhile.
        """
        for copy in self._copies():
            if not copy.is_complete:
                copy.delete()
        existing = [copy for copy in self._copies() if copy.is_of(release)]
        copy = existing[0] if existing else self._add_to_repository(release)
        copy.update_description(release)
        state, reason = self._state(copy)
        was_loading = copy == self._loading
        self._loading = None
        # If an earlier call left this copy loading and it is unavailable now, then that load has failed.
        failure = reason if was_loading and state == UNAVAILABLE else ""
        is_served = state == READY and copy == self._served
        if not failure and state != LOADING and not is_served:
            try:
                copy.install_config()
                self._request(copy.name, "load")
            except TryAgain as error:
                failure = error.message
            state, _ = self._state(copy)
        if failure:
            # If the copy is READY, the model is fine and Triton is rejecting all our API calls. It would go on serving
            # the model after its files were deleted.
            if state != READY:
                self._roll_back(copy)
            raise TryAgain(f"{copy.release} cannot be served: {failure}", remedy=self._remedy)
        if state != READY:
            self._loading = copy
            raise TryAgain(f"{self.url} is loading {copy.release}", remedy="what it served before answers until then")
        if copy != self._served:
            logger.info("%s serves %s as version %s of model %s", self.url, copy.release, copy.folder.name, copy.name)
        self._served = copy
        return copy

    # --- The repository

    def _copies(self) -> list[TritonCopy]:
        """List the managed releases in the repository, by ascending version number."""
        copies = {}
        for path in glob(self._models, f"*/*/{DESCRIPTION_FILE}"):
            with suppress(OSError, ValueError, KeyError, TypeError):
                release = str(json.loads(path.read_bytes())["version"])
                copies[int(path.parent.name), path] = TritonCopy(path.parent, release)
        return [copy for _, copy in sorted(copies.items())]

    def _add_to_repository(self, release: Path) -> TritonCopy:
        """Copy a release in as its model's next version, with its out-of-distribution score as an extra output."""
        model = self._models / release.name.rpartition("-")[0]
        managed_folders = {copy.folder for copy in self._copies()}
        if any(path.parent not in managed_folders for path in glob(model, "[0-9]*/[!.]*")):
            raise TryAgain(f"{model} is somebody else's model", remedy="move it, or give it another name")
        copy = TritonCopy(model / str(max(_version_numbers(model), default=0) + 1), release.name)
        copy.update_description(release)  # first, to mark the folder as managed
        copy_for_triton(release, copy.folder, copy.model_file)
        return copy

    def _roll_back(self, rejected: TritonCopy) -> None:
        """Delete a release that Triton rejects, and serve its predecessor, even if Triton has restarted meanwhile."""
        rejected.delete()
        older = [copy for copy in self._copies() if copy.name == rejected.name]
        if older:
            previous = older[-1]
            previous.install_config()
            state, _ = self._state(previous)
            if state != READY:
                self._request(previous.name, "load")

    # --- The protocol

    def _request(self, name: str, action: Literal["load", "unload"]) -> None:
        """Ask Triton to load or unload a model. It may not have finished on return; the index shows the state.

        Raises:
            TryAgain: Triton rejects the request.
        """
        logger.debug("asking %s to %s model %s", self.url, action, name)
        with suppress(Unreachable):
            self._post(f"models/{quote(name)}/{action}")

    def _is_loading(self, name: str) -> bool:
        """Whether Triton is loading any version of this model; False if its index cannot be listed."""
        with suppress(TryAgain):  # a single broken symlink in the repository makes the index fail
            return any(entry.get("state") == LOADING for entry in self._index() if entry.get("name") == name)
        return False

    def _state(self, copy: TritonCopy) -> tuple[str, str]:
        """Return a release's state in Triton's index, and Triton's reason for that state."""
        entries = [entry for entry in self._index() if entry.get("name") == copy.name]
        if not entries:  # the index lists everything in Triton's repository
            raise TryAgain(f"{self.url} does not see {copy.folder.parent}", remedy=self._remedy)
        entry = next((entry for entry in entries if entry.get("version") == copy.folder.name), {})
        return str(entry.get("state", NEVER_LOADED)), str(entry.get("reason", ""))

    def _index(self) -> list[dict[str, object]]:
        """Fetch the repository index: an entry per model version, or one without a version for a model never loaded."""
        with suppress(ValueError, RecursionError):
            index = json.loads(self._post("index"))
            if isinstance(index, list) and all(isinstance(entry, dict) for entry in index):
                return index
        raise TryAgain(f"{self.url} does not answer as a Triton", remedy=ADDRESS_REMEDY)

    def _post(self, route: str) -> bytes:
        """Call the model repository extension of the KServe v2 protocol.

        Raises:
            Unreachable: Triton does not respond in time.
            TryAgain: Triton responds with an error.
        """
        connection = self._connect(timeout=CALL_SECONDS)
        try:
            connection.request("POST", f"/v2/repository/{route}", headers=self._headers)
            response = connection.getresponse()
            content = response.read(MAX_RESPONSE_BYTES)
        except (OSError, HTTPException) as error:
            self._unreachable_since = self._unreachable_since or datetime.now(UTC)
            since = f"{self._unreachable_since:%Y-%m-%d %H:%M:%S}Z"
            reason = getattr(error, "strerror", None) or error
            raise Unreachable(f"{self.url} has not answered since {since} ({reason})", remedy=ADDRESS_REMEDY) from error
        finally:
            connection.close()
        self._unreachable_since = None
        if response.status != HTTPStatus.OK:
            reason = " ".join(content.decode(errors="replace").split())[:MAX_REASON_CHARACTERS]
            raise TryAgain(f"{self.url} answers {response.status} {reason}", remedy=self._remedy)
        return content


def _version_numbers(model: Path) -> list[int]:
    return [int(path.name) for path in glob(model, "*") if path.name.isdecimal()]


def _parse_address(address: str) -> tuple[Callable[..., HTTPConnection], str]:
    """Return a connection factory for an address, and its normalised URL.

    Raises:
        UsageError: the address is invalid.
    """
    try:
        parts = urlsplit(address if "://" in address else f"http://{address}")
        connection_type = {"http": HTTPConnection, "https": HTTPSConnection}[parts.scheme]
        host = (parts.hostname or "").encode("idna").decode()
        port = parts.port
        if not host or parts.path.strip("/") or parts.query or parts.username:
            raise ValueError(address)
    except (KeyError, ValueError) as error:
        raise UsageError(f"--triton {address} is no address", remedy="give one such as localhost:8000") from error
    return partial(connection_type, host, port), f"{parts.scheme}://{parts.netloc}"


def _parse_header(header: str) -> dict[str, str]:
    if header and not re.fullmatch(r"[\w-]+=[ -~]+", header, re.ASCII):
        raise UsageError("--triton-header is not KEY=VALUE", remedy="write it as in Triton's --http-restricted-api")
    key, _, value = header.partition("=")
    return {key: value} if key else {}


def _copy_if_changed(source: Path, target: Path) -> None:
    content = source.read_bytes()
    if not is_file(target) or target.read_bytes() != content:
        with atomic_write(target) as file:
            file.write(content)
