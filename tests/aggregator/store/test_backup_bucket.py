"""An S3 bucket as a backup target: environment variables, errors and broken connections. All on loopback."""

import os
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from aggregator.store.backup import restore
from aggregator.store.backup_bucket import BucketTarget
from aggregator.store.backup_target import TargetError
from datavector.errors import ConfigError

CONTENT = os.urandom(5 << 20)


class S3Handler(BaseHTTPRequestHandler):
    """Lists the bucket `copies` as empty, knows no other, and cuts each download off after 2 MiB."""

    def do_GET(self) -> None:
        offset = int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").partition("-")[0])
        if not self.path.startswith("/copies"):
            status, body = 404, b"<?xml?>\n<Error><Code>NoSuchBucket</Code><Message>It is gone</Message></Error>"
        elif "list-type" in self.path:
            status, body = 200, b"<ListBucketResult></ListBucketResult>"
        else:
            status = 206 if offset else 200
            body = CONTENT[offset:]
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Range", f"bytes {offset}-{len(CONTENT) - 1}/{len(CONTENT)}")
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(body[: 2 << 20])

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def server(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    with ThreadingHTTPServer(("127.0.0.1", 0), S3Handler) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def test_whitespace_around_aws_variables_is_ignored(server, monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_ENDPOINT_URL", "AWS_REGION", "AWS_SESSION_TOKEN"):
        monkeypatch.setenv(name, f"\ufeff {os.environ.get(name, 'x')}\r\n")
    assert BucketTarget("s3://copies/site").list_sizes("copies") == {}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ACCESS_KEY_ID", "two\nlines"),
        ("AWS_SECRET_ACCESS_KEY", "\n"),
        ("AWS_SESSION_TOKEN", "two\nlines"),
        ("AWS_REGION", "eu central"),
        ("AWS_ENDPOINT_URL", "127.0.0.1:1"),
        ("AWS_ENDPOINT_URL", '"http://127.0.0.1:1"'),
        ("AWS_CA_BUNDLE", __file__),
    ],
)
def test_invalid_aws_variable_is_named_in_error(server, monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=name):
        BucketTarget("s3://copies/site")


def test_restore_if_empty_accepts_empty_bucket_but_not_missing_bucket(server, tmp_path):
    restore("s3://copies/site", tmp_path / "new", at=None, if_empty=True)
    with pytest.raises(TargetError, match="NoSuchBucket: It is gone"):
        restore("s3://misspelt/site", tmp_path / "new", at=None, if_empty=True)


def test_private_ca_is_trusted_only_with_aws_ca_bundle(server, authority, monkeypatch):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority / "aggregator.crt", authority / "aggregator.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), S3Handler) as secure:
        secure.socket = context.wrap_socket(secure.socket, server_side=True)
        threading.Thread(target=secure.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://localhost:{secure.server_port}")
        try:
            with pytest.raises(TargetError, match="UnknownIssuer"):
                BucketTarget("s3://copies/site").list_sizes("copies")
            monkeypatch.setenv("AWS_CA_BUNDLE", str(authority / "ca.crt"))
            assert BucketTarget("s3://copies/site").list_sizes("copies") == {}
        finally:
            secure.shutdown()


def test_repeatedly_interrupted_download_is_resumed(server):
    assert b"".join(BucketTarget("s3://copies/site").read_blocks("files/large")) == CONTENT
