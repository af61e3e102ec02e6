"""Requests to the server's pages, as a browser sends them."""

from urllib.error import HTTPError
from urllib.request import Request, urlopen

BOUNDARY = "here-it-ends"


def form(**parts: bytes | str) -> bytes:
    """Return a multipart form body as a browser sends it. Values of type bytes are files."""
    lines = []
    for name, value in parts.items():
        is_file = isinstance(value, bytes)
        lines += [f'--{BOUNDARY}\r\nContent-Disposition: form-data; name="{name}"'.encode()]
        lines += [b'; filename="patient.png"\r\n\r\n' if is_file else b"\r\n\r\n"]
        lines += [value if is_file else value.encode(), b"\r\n"]
    return b"".join([*lines, f"--{BOUNDARY}--\r\n".encode()])


def get(url: str, body: bytes | None = None, **headers: str) -> tuple[int, str]:
    """Send a request, and return the status and the text of the response."""
    headers = {"Content-Type": f"multipart/form-data; boundary={BOUNDARY}", **headers}
    try:
        with urlopen(Request(url, body, headers), timeout=60) as reply:
            assert reply.headers["Cache-Control"] == "no-store"
            return reply.status, reply.read().decode()
    except HTTPError as error:
        return error.code, error.read().decode()
