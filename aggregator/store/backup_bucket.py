"""A backup target in an object store, such as s3://bucket/folder.

Credentials, region, endpoint and CA come from the variables that the provider's tools read, such as AWS_ACCESS_KEY_ID.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from pathlib import Path
from threading import Lock
from typing import IO, Any
from urllib.parse import urlsplit

import obstore
from obstore.exceptions import BaseError, NotFoundError
from obstore.store import ObjectStore, from_url

from aggregator.store.backup_target import Gone, TargetError
from datavector.errors import ConfigError
from datavector.utils.console import print_line
from datavector.utils.fs import BLOCK

# A timeout covers a whole request, so the bytes in flight decide how slow a link may be. With one large file at a
# time, in parts of 5 MiB, that is 70 kbit/s.
PARTS_IN_FLIGHT = 2
LARGE_FILE = 1 << 17  # bytes
UPLOAD_TIMEOUT = timedelta(minutes=20)
DOWNLOAD_TIMEOUT = timedelta(hours=1)  # a download that takes longer is resumed
SILENCE_TIMEOUT = timedelta(minutes=1)  # of a server that is asked for a listing or a file
CONNECT_TIMEOUT = timedelta(seconds=20)  # a saturated uplink delays handshakes

_KEY_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ENDPOINT_VARIABLES = ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3")
_REGION_VARIABLES = ("AWS_REGION", "AWS_DEFAULT_REGION")
_TOKEN_VARIABLES = ("AWS_SESSION_TOKEN", "AWS_TOKEN")
_ERRORS = (BaseError, OSError, ValueError)
_REMEDY = (
    "check what that reason names: the bucket and its quota, AWS_ENDPOINT_URL, AWS_REGION, AWS_CA_BUNDLE (for a "
    "private CA), or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
)


class Bucket:
    """A prefix in an object store's bucket; implements `Place`."""

    def __init__(self, url: str) -> None:
        self.name = url
        self._large_upload = Lock()
        options: dict[str, Any] = {"allow_http": True, "connect_timeout": CONNECT_TIMEOUT}
        if not url.startswith(("gs:", "az", "abfs", "adl:", "file:")):
            _clean_aws_variables()
            if bundle := os.environ.get("AWS_CA_BUNDLE"):
                certificates = _read_ca_bundle(Path(bundle))
                if takes_ca_bundle():
                    options["root_certificate"] = certificates
                else:
                    print_line(
                        f"warning: AWS_CA_BUNDLE is ignored: it needs obstore 0.11.1 or newer, and this is "
                        f"{obstore.__version__}; for a private CA upgrade obstore, or set SSL_CERT_FILE"
                    )
        with self._translate_errors():
            self._writer = _connect(url, options | {"timeout": UPLOAD_TIMEOUT}, retry_for=timedelta(minutes=10))
            self._reader = _connect(url, options | {"timeout": DOWNLOAD_TIMEOUT}, retry_for=timedelta(seconds=90))
        # Not for uploads, during which a server is silent. Older versions of obstore lack the option.
        with suppress(*_ERRORS):
            options |= {"timeout": DOWNLOAD_TIMEOUT, "read_timeout": SILENCE_TIMEOUT}
            self._reader = _connect(url, options, retry_for=timedelta(seconds=90))

    def put(self, path: str, content: IO[bytes], size: int) -> None:
        with self._large_upload if size > LARGE_FILE else nullcontext(), self._translate_errors():
            obstore.put(self._writer, path, content, max_concurrency=PARTS_IN_FLIGHT)

    def blocks(self, path: str) -> Iterator[bytes]:
        """Read a file. A broken download is resumed as long as each attempt makes progress."""
        received = 0
        with self._translate_errors():
            while True:
                offset = received
                options: Any = {"range": {"offset": offset}} if offset else None
                try:
                    for block in obstore.get(self._reader, path, options=options).stream(min_chunk_size=BLOCK):
                        received += len(block)
                        yield bytes(block)
                except (NotFoundError, FileNotFoundError) as error:
                    raise Gone(path) from error
                except _ERRORS:
                    if received == offset:
                        raise
                else:
                    return

    def sizes(self, folder: str) -> dict[str, int]:
        with self._translate_errors():
            objects = [entry for page in obstore.list(self._reader, prefix=folder) for entry in page]
        return {entry["path"].removeprefix(f"{folder}/"): entry["size"] for entry in objects}

    def remove(self, path: str) -> None:
        with self._translate_errors(), suppress(NotFoundError, FileNotFoundError):
            obstore.delete(self._reader, path)

    def remove_unfinished(self) -> None:
        """Do nothing: the bucket's lifecycle rules remove incomplete multipart uploads."""

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except _ERRORS as error:
            raise TargetError(f"{self.name} cannot be used ({_reason(error)})", remedy=_REMEDY) from error


def takes_ca_bundle() -> bool:
    """True if the installed obstore has the option `root_certificate`."""
    return tuple(map(int, re.findall(r"\d+", obstore.__version__)[:3])) >= (0, 11, 1)


def _connect(url: str, options: dict[str, Any], *, retry_for: timedelta) -> ObjectStore:
    retries = {"max_retries": 5, "retry_timeout": retry_for}
    store: ObjectStore = from_url(url, client_options=options, retry_config=retries)  # type: ignore[call-overload]
    return store


def _reason(error: Exception) -> str:
    """The cause of an error in one line: the server's code and message, or what went wrong with the connection."""
    summary, _, details = str(error).partition("Debug source:")
    if code := re.search(r"<Code>(.*?)</Code>", summary, re.DOTALL):
        message = re.search(r"<Message>(.*?)</Message>", summary, re.DOTALL)
        summary = f"the server answers {code[1]}: {message[1] if message else 'no further reason'}"
    else:
        # obstore has the causes of a failed connection only in its dump of the Rust error.
        causes = re.findall(
            r'(?:message|error): "([^"]+)"|(Invalid(?:Certificate|Message)\(\s*\w+|TimedOut|IncompleteMessage)', details
        )
        causes = [quoted or re.sub(r"\(\s*", ": ", name) for quoted, name in causes]
        summary = ": ".join([re.sub(r"<[^>]*>", " ", summary).strip()[:500], *dict.fromkeys(causes)])
    return " ".join(summary.split())


def _clean_aws_variables() -> None:
    """Strip the white space that files and Secrets add to AWS_* variables, and refuse values on which obstore panics.

    obstore reads the process's environment itself, so that is changed. No message shows a credential.
    """
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        value = os.environ[name].replace("\ufeff", "").strip()
        if value:
            os.environ[name] = value
        elif name in _KEY_VARIABLES:
            raise ConfigError(f"{name} is empty", remedy="set it to the object store's credential")
        else:
            del os.environ[name]
    for name in (*_KEY_VARIABLES, *_TOKEN_VARIABLES):
        if not os.environ.get(name, "").isprintable():
            raise ConfigError(f"{name} has a line break or a control character", remedy="set it to one line of text")
    for name in _REGION_VARIABLES:
        if not re.fullmatch(r"[\w.:-]*", region := os.environ.get(name, ""), re.ASCII):
            raise ConfigError(f"{name} is {region!r}, which is no region", remedy="write it like eu-central-1")
    for name in _ENDPOINT_VARIABLES:
        if name in os.environ and not _is_http_url(endpoint := os.environ[name]):
            raise ConfigError(f"{name} is {endpoint!r}, which is no URL", remedy="write it like https://host:9000")


def _is_http_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        has_address = bool(url.hostname) and url.port != 0
    except ValueError:
        return False
    return has_address and bool(re.fullmatch(r"https?://[\w.:@%~/\[\]-]+", text, re.ASCII | re.IGNORECASE))


def _read_ca_bundle(path: Path) -> bytes:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(path)
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(
            f"AWS_CA_BUNDLE names {path}, which cannot be read as certificates ({error.strerror})",
            remedy="name a PEM file with the certificate of the object store's CA",
        ) from error
