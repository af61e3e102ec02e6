"""The forms of the server's responses: lines of JSON for programs, and pages for people."""

from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path

from starlette.datastructures import Headers
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.types import Scope

from datavector.templates import render

API_PREFIXES = ("/api/", "/v2")
PAGE_HEADERS = {"Cache-Control": "no-store", "Content-Security-Policy": "frame-ancestors 'none'"}


class JsonLineResponse(JSONResponse):
    """A JSON response that ends with a newline, for clients that read line by line."""

    def render(self, content: object) -> bytes:
        return super().render(content) + b"\n"


def error_response(scope: Scope, status: int, message: str, headers: Mapping[str, str] | None = None) -> Response:
    """Return an error as a page to a browser, and as JSON to other clients. The API always answers with JSON."""
    path = scope["path"]
    if path.startswith(API_PREFIXES) or "text/html" not in Headers(scope=scope).get("accept", ""):
        return JsonLineResponse({"error": message}, status, headers)
    page = render(Path(__file__).with_name("error.html"), status=HTTPStatus(status), message=message, path=path)
    return HTMLResponse(page, status, {**PAGE_HEADERS, **(headers or {})})
