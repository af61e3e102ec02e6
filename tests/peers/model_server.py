"""Triton for tests: the real core if nvidia-pytriton is installed, and a fake that behaves like it.

The fake responds like Triton 2.51.0 in explicit mode, with the same states, status codes and errors.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from devcluster.ports import free_port
from tests.integration.processes import until

INVALID_MODEL = b"rubbish"  # the content of a model file that fails to load

# The package lacks Triton's ONNX Runtime backend, but Triton accepts a Python backend of the same name.
BACKEND = """
import sys; sys.path.append({packages!r})
import onnxruntime
from pathlib import Path
import triton_python_backend_utils as triton

class TritonPythonModel:
    @staticmethod
    def auto_complete_config(config):
        return config

    def initialize(self, model):
        path = Path(model["model_repository"], model["model_version"], "model.onnx")
        self.session = onnxruntime.InferenceSession(str(path), providers=["CPUExecutionProvider"])

    def execute(self, requests):
        names = ["logits", "probabilities"]
        for request in requests:
            images = triton.get_input_tensor_by_name(request, "images").as_numpy()
            found = zip(names, self.session.run(names, {{"images": images}}))
            yield triton.InferenceResponse([triton.Tensor(*each) for each in found])
"""


class Server:
    """A running Triton. `port` stays the same when it is started again."""

    def __init__(self, repository: Path) -> None:
        self.repository = repository
        self.port = free_port()
        self.start()

    def start(self) -> None:
        raise NotImplementedError

    def stop(self) -> None:
        raise NotImplementedError

    def ready(self, name: str, version: int) -> bool:
        return self.responds(f"models/{name}/versions/{version}/ready")

    def responds(self, path: str) -> bool:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/v2/{path}"):
                return True
        except OSError:
            return False

    def load(self, name: str) -> None:
        url = f"http://127.0.0.1:{self.port}/v2/repository/models/{name}/load"
        urllib.request.urlopen(url, b"").close()


class Core(Server):
    """Triton's real core."""

    def __init__(self, repository: Path, folder: Path) -> None:
        spec = find_spec("pytriton")
        assert spec
        assert spec.origin
        package = Path(spec.origin).parent
        version = f"{sys.version_info.major}.{sys.version_info.minor}"
        self.folder = shutil.copytree(package / "tritonserver", folder)
        shutil.copy(
            folder / "python_backend_stubs" / version / "triton_python_backend_stub", folder / "backends/python"
        )
        for program in (folder / "bin/tritonserver", folder / "backends/python/triton_python_backend_stub"):
            program.chmod(0o755)
        (folder / "backends/onnxruntime").mkdir()
        backend = BACKEND.format(packages=sysconfig.get_path("purelib"))
        (folder / "backends/onnxruntime/model.py").write_text(backend)
        self.libraries = package.parent / "nvidia_pytriton.libs"
        super().__init__(repository)

    def start(self) -> None:
        options = {
            "model-repository": self.repository, "model-control-mode": "explicit", "http-address": "127.0.0.1",
            "http-port": self.port, "allow-grpc": "false", "allow-metrics": "false",
            "backend-directory": self.folder / "backends",
        }  # fmt: skip
        with (self.folder / "log").open("a") as log:
            self.process = subprocess.Popen(
                [self.folder / "bin/tritonserver", *(f"--{name}={value}" for name, value in options.items())],
                env={**os.environ, "LD_LIBRARY_PATH": str(self.libraries)}, stdout=log, stderr=log,
            )  # fmt: skip
        until(lambda: self.responds("health/ready") or self.process.poll(), "Triton")
        assert self.process.poll() is None, (self.folder / "log").read_text()

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()


class FakeTriton(Server):
    """A fake Triton that implements the model repository extension.

    Attributes:
        states: state and reason by model and version.
        busy: models with a request in flight.
        may_load: clear this event to block loads.
    """

    def start(self) -> None:
        self.states: dict[tuple[str, int], tuple[str, str]] = {}
        self.busy: set[str] = set()
        self.may_load = threading.Event()
        self.may_load.set()
        triton = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                name, version = re.findall("/v2/models/(.+)/versions/(.+)/ready", self.path)[0]
                ready = triton.states.get((name, int(version)), ("", ""))[0] == "READY"
                self.respond(*((200, "") if ready else (400, {"error": "Model version not ready"})))

            def do_POST(self) -> None:
                *_, name, action = self.path.split("/")
                self.respond(*(triton.index() if action == "index" else getattr(triton, f"_{action}")(name)))

            def respond(self, status: int, content: Any) -> None:
                body = json.dumps(content).encode() if content != "" else b""
                self.send_response(status)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", self.port), Handler)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.may_load.set()
        self._server.shutdown()
        self._server.server_close()

    def index(self) -> tuple[int, Any]:
        """List the models in the repository. Models that are no longer in it may still be loaded."""
        entries = []
        for path in sorted(self.repository.iterdir()):
            if not path.exists():
                return 500, {"error": f"failed to stat file {path}"}
            states = {version: state for (name, version), state in self.states.items() if name == path.name}
            for version, (state, reason) in sorted(states.items()):
                reasons = {"reason": reason} if reason else {}
                entries.append({"name": path.name, "version": str(version), "state": state, **reasons})
            entries += [] if states else [{"name": path.name}]
        return 200, entries

    def _load(self, name: str) -> tuple[int, Any]:
        versions = [int(path.name) for path in (self.repository / name).glob("[0-9]*")]
        if not versions:
            return 500, {"error": f"failed to load '{name}', failed to poll from model repository"}
        newest = max(versions)
        if self.states.get((name, newest), ("", ""))[0] != "READY":
            self.states[name, newest] = "LOADING", ""
            self.may_load.wait()
            if (self.repository / name / str(newest) / "model.onnx").read_bytes() == INVALID_MODEL:
                self.states[name, newest] = "UNAVAILABLE", "Internal: Protobuf parsing failed.\n\nAt:\n"
                reason = f"version {newest} is at UNAVAILABLE state: {self.states[name, newest][1]}"
                return 400, {"error": f"load failed for model '{name}': {reason};\n"}
            self._unload_ready_versions(name)
            self.states[name, newest] = "READY", ""
        return 200, ""

    def _unload(self, name: str) -> tuple[int, Any]:
        self.may_load.wait()  # an unload waits for a running load
        self._unload_ready_versions(name)
        return 200, ""

    def _unload_ready_versions(self, name: str) -> None:
        for (model, version), (state, _) in list(self.states.items()):
            if model == name and state == "READY":
                self.states[model, version] = ("UNLOADING", "") if name in self.busy else ("UNAVAILABLE", "unloaded")

    def finish(self, name: str) -> None:
        """Complete a model's requests in flight."""
        self.busy.discard(name)
        for key, (state, _) in list(self.states.items()):
            if key[0] == name and state == "UNLOADING":
                self.states[key] = "UNAVAILABLE", "unloaded"
