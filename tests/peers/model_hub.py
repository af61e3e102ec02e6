"""A fake Hugging Face Hub on loopback, with one repository."""

import hashlib
import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

COMMIT = "1" * 40


class ModelHub(ThreadingHTTPServer):
    """Serves the files in `folder` under any repository name.

    Attributes:
        token: if set, the repository is gated, and its files need this token.
        downloads: the names of the files whose content was sent.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.folder = folder
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.token = ""
        self.downloads: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    server: ModelHub

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        hub = self.server
        path = unquote(self.path.partition("?")[0])
        files = sorted(hub.folder.iterdir())
        if path.startswith("/api/") and "/tree/" in path:
            tree = [{"type": "file", "path": file.name, "size": file.stat().st_size, "oid": "0" * 40} for file in files]
            self._reply(200, json.dumps(tree).encode(), {})
        elif path.startswith("/api/"):
            info = {"id": "lab/model", "sha": COMMIT, "siblings": [{"rfilename": file.name} for file in files]}
            self._reply(200, json.dumps(info).encode(), {})
        elif self.headers.get("Authorization") == "Bearer without-gated-scope":
            self._reply(403, b"", {"X-Error-Message": "Please enable access to gated repositories"})
        elif hub.token and self.headers.get("Authorization") != f"Bearer {hub.token}":
            self._reply(403 if "Authorization" in self.headers else 401, b"", {"X-Error-Code": "GatedRepo"})
        else:
            name = path.rpartition("/")[2]
            content = (hub.folder / name).read_bytes()
            if self.command == "GET":
                hub.downloads.append(name)
            self._reply(200, content, {"ETag": hashlib.sha256(content).hexdigest(), "X-Repo-Commit": COMMIT})

    def do_HEAD(self) -> None:
        self.do_GET()

    def _reply(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)
