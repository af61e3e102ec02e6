"""A backup target in an object store, such as s3://bucket/folder.

Credentials, region, endpoint and CA come from the variables that the provider's tools read, such as AWS_ACCESS_KEY_ID.

The package `obstore` is the client for S3 and similar services.
"""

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

from aggregator.store.backup_target import MissingAtTarget, TargetError
from datavector.errors import ConfigError
from datavector.utils.fs import IO_BLOCK_BYTES

# All bytes in flight must be sent within UPLOAD_TIMEOUT, which sets a minimum link speed. To keep that low, files above
# LARGE_FILE_BYTES are uploaded one at a time: 2 parts of 5 MiB in 20 minutes need 70 kbit/s.
MAX_PARTS_IN_FLIGHT = 2
LARGE_FILE_BYTES = 1 << 17
UPLOAD_TIMEOUT = timedelta(minutes=20)
DOWNLOAD_TIMEOUT = timedelta(hours=1)  # a download that takes longer is resumed
READ_TIMEOUT = timedelta(minutes=1)  # without any bytes, during a listing or a download
CONNECT_TIMEOUT = timedelta(seconds=20)  # a saturated uplink delays handshakes

_KEY_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ENDPOINT_VARIABLES = ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3")
_REGION_VARIABLES = ("AWS_REGION", "AWS_DEFAULT_REGION")
_TOKEN_VARIABLES = ("AWS_SESSION_TOKEN", "AWS_TOKEN")
_OBSTORE_ERRORS = (BaseError, OSError, ValueError)
_NO_CA_REMEDY = "this system may have no CA certificates: install ca-certificates, or set AWS_CA_BUNDLE"
_REMEDY = (
    "depending on the cause, check the bucket and its quota, AWS_ENDPOINT_URL, AWS_REGION, AWS_CA_BUNDLE (for a "
    "private CA), or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
)


class BucketTarget:
    """A prefix in an object store's bucket; implements `BackupTarget`."""

    def __init__(self, url: str) -> None:
        self.name = url
        self._large_upload_lock = Lock()
        options: dict[str, Any] = {"allow_http": True, "connect_timeout": CONNECT_TIMEOUT}
        # Any scheme but those of Google Cloud, Azure and local files is treated as S3.
        if not url.startswith(("gs:", "az", "abfs", "adl:", "file:")):
            _clean_aws_variables()
            if ca_bundle := os.environ.get("AWS_CA_BUNDLE"):
                options["root_certificate"] = _read_ca_bundle(Path(ca_bundle))
        upload_options = options | {"timeout": UPLOAD_TIMEOUT}  # no read timeout: the server is silent during an upload
        download_options = options | {"timeout": DOWNLOAD_TIMEOUT, "read_timeout": READ_TIMEOUT}
        with self._translate_errors():
            self._upload_client = _connect(url, upload_options, retry_for=timedelta(minutes=10))
            self._client = _connect(url, download_options, retry_for=timedelta(seconds=90))

    def put(self, path: str, content: IO[bytes], size: int) -> None:
        lock = self._large_upload_lock if size > LARGE_FILE_BYTES else nullcontext()
        with lock, self._translate_errors():
            obstore.put(self._upload_client, path, content, max_concurrency=MAX_PARTS_IN_FLIGHT)

    def read_blocks(self, path: str) -> Iterator[bytes]:
        """Stream a file. A broken download is resumed as long as each attempt makes progress."""
        received = 0
        with self._translate_errors():
            while True:
                offset = received
                options: Any = {"range": {"offset": offset}} if offset else None
                try:
                    for block in obstore.get(self._client, path, options=options).stream(min_chunk_size=IO_BLOCK_BYTES):
                        received += len(block)
                        yield bytes(block)
                except (NotFoundError, FileNotFoundError) as error:
                    raise MissingAtTarget(path) from error
                except _OBSTORE_ERRORS:
                    if received == offset:
                        raise
                else:
                    return

    def list_sizes(self, folder: str) -> dict[str, int]:
        with self._translate_errors():
            objects = [entry for page in obstore.list(self._client, prefix=folder) for entry in page]
        return {entry["path"].removeprefix(f"{folder}/"): entry["size"] for entry in objects}

    def remove(self, path: str) -> None:
        with self._translate_errors(), suppress(NotFoundError, FileNotFoundError):
            obstore.delete(self._client, path)

    def remove_unfinished(self) -> None:
        """Do nothing: the bucket's lifecycle rules remove incomplete multipart uploads."""

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except _OBSTORE_ERRORS as error:
            summary = _summarize_error(error)
            # obstore has no type for this. It needs CA certificates even for plain HTTP.
            remedy = _NO_CA_REMEDY if "builder error" in summary else _REMEDY
            raise TargetError(f"{self.name} cannot be used ({summary})", remedy=remedy) from error


def _connect(url: str, options: dict[str, Any], *, retry_for: timedelta) -> ObjectStore:
    retries = {"max_retries": 5, "retry_timeout": retry_for}
    store: ObjectStore = from_url(url, client_options=options, retry_config=retries)  # type: ignore[call-overload]
    return store


def _summarize_error(error: Exception) -> str:
    """Reduce an obstore error to one line: the server's code and message, or the cause of the connection failure."""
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
    """Strip the white space that files and Secrets add to AWS_* variables, and reject values on which obstore panics.

    This modifies `os.environ`, because obstore reads it directly. No error message shows a credential.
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
            raise ConfigError(f"{name} is {region!r}, which is not a region", remedy="write it like eu-central-1")
    for name in _ENDPOINT_VARIABLES:
        if name in os.environ and not _is_http_url(endpoint := os.environ[name]):
            raise ConfigError(f"{name} is {endpoint!r}, which is not a URL", remedy="write it like https://host:9000")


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
