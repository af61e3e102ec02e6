"""Keeping Triton on the served release. Runs against a fake Triton, and against the real core if it is installed."""

import shutil
import socket
import threading
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path

import onnx
import pytest

from agent.metrics import Metrics
from agent.releases import triton as driver
from agent.releases.triton import Triton
from datavector.errors import UsageError
from datavector.utils.fs import atomic_write
from tests.integration.processes import until
from tests.peers.model_server import INVALID_MODEL, Core, FakeTriton, Server

FIRST, SECOND = "lesions-1111111111", "lesions-2222222222"


@pytest.fixture
def make_release(tiny_release: Path, tmp_path: Path) -> Callable[..., Path]:
    """A factory for release folders, `make_release("lesions-1")`."""

    def make(version: str, **files: bytes) -> Path:
        folder = shutil.copytree(tiny_release, tmp_path / version)
        (folder / "release.json").write_text(f'{{"version": "{version}"}}')
        if files:
            (folder / "1/model.onnx").write_bytes(files["model"])
        return folder

    return make


@pytest.fixture
def models(tmp_path: Path) -> Path:
    folder = tmp_path / "models"
    folder.mkdir()
    return folder


@pytest.fixture
def fake_triton(models: Path) -> Iterator[FakeTriton]:
    server = FakeTriton(models)
    yield server
    server.stop()


@pytest.fixture(params=["stand-in", "core"])
def server(request: pytest.FixtureRequest, models: Path, tmp_path: Path) -> Iterator[Server]:
    if request.param == "core" and not find_spec("pytriton"):
        pytest.skip("nvidia-pytriton, which has Triton's core, is not installed")
    running = Core(models, tmp_path / "triton") if request.param == "core" else FakeTriton(models)
    yield running
    running.stop()


class Harness:
    """A `Triton` driver, with the status messages that it has logged."""

    def __init__(self, models: Path, port: int) -> None:
        metrics = Metrics()
        self.messages: list[str] = []
        self.triton = Triton(
            f"localhost:{port}",
            "",
            models,
            lambda message, _level: self.messages.append(message),
            metrics.serving_revoked,
        )
        self._metrics = metrics

    @property
    def revoked_gauge(self) -> float | None:
        return self._metrics.registry.get_sample_value("datavector_agent_revoked_release_answering")

    def reconcile_until_stable(self, release: Path | None, condition: Callable[[], object] = lambda: True) -> None:
        """Reconcile until the status message is empty and the condition holds."""

        def is_stable() -> bool:
            self.triton.reconcile(release)
            return not self.messages[-1] and bool(condition())

        until(is_stable, f"{release}, {self.messages[-3:]}")


def onnx_files(folder: Path) -> list[str]:
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*.onnx"))


def test_releases_are_replaced_and_unloaded_without_touching_other_models(server, models, make_release):
    harness = Harness(models, server.port)
    other = make_release("other-1")
    shutil.copytree(other, models / "theirs", ignore=shutil.ignore_patterns("release.json"))
    server.load("theirs")
    harness.reconcile_until_stable(make_release(FIRST))
    assert server.ready("lesions", 1)
    harness.reconcile_until_stable(
        make_release(SECOND), lambda: onnx_files(models) == ["lesions/2/model.onnx", "theirs/1/model.onnx"]
    )
    assert (server.ready("lesions", 1), server.ready("lesions", 2)) == (False, True)
    harness.reconcile_until_stable(None)
    assert (server.ready("lesions", 2), server.ready("theirs", 1)) == (False, True)
    assert onnx_files(models) == ["theirs/1/model.onnx"]
    assert harness.revoked_gauge == 0


def test_model_whose_detector_gets_its_threshold_is_loaded_again(server, models, make_release):
    harness = Harness(models, server.port)
    release = make_release(FIRST)
    (release / "release.json").write_text(f'{{"version": "{FIRST}", "oodLimits": [1, 2]}}')
    for _ in range(2):
        harness.reconcile_until_stable(release)
    assert onnx_files(models) == ["lesions/1/model.onnx"]
    changed = (release / "1/model.onnx").read_bytes() + onnx.ModelProto(doc_string="changed").SerializeToString()
    with atomic_write(release / "1/model.onnx") as file:
        file.write(changed)
    harness.reconcile_until_stable(release, lambda: onnx_files(models) == ["lesions/2/model.onnx"])
    assert (server.ready("lesions", 1), server.ready("lesions", 2)) == (False, True)
    assert (models / "lesions/2/model.onnx").read_bytes() == changed


def test_old_release_stays_served_if_new_one_fails_to_load_even_after_restart(server, models, make_release):
    harness = Harness(models, server.port)
    broken = make_release(SECOND, model=INVALID_MODEL)
    harness.reconcile_until_stable(make_release(FIRST))
    until(
        lambda: harness.triton.reconcile(broken) or "Protobuf parsing failed" in harness.messages[-1], "the load error"
    )
    assert f"{SECOND} cannot be served" in harness.messages[-1]
    assert onnx_files(models) == ["lesions/1/model.onnx"]
    assert server.ready("lesions", 1)
    server.stop()
    server.start()
    until(lambda: harness.triton.reconcile(broken) or server.ready("lesions", 1), "the old release")


def test_release_revoked_while_triton_is_down_is_removed_after_restart(server, models, make_release):
    served = make_release(FIRST)
    Harness(models, server.port).reconcile_until_stable(served)
    server.stop()
    harness = Harness(models, server.port)  # as after a restart of the command
    for _ in range(3):
        harness.triton.reconcile(served)
    (message,) = set(harness.messages)
    assert "has not answered since" in message
    assert harness.revoked_gauge == 0
    harness.triton.revoked = harness.triton.releases
    harness.triton.reconcile(None)
    assert (harness.revoked_gauge, onnx_files(models)) == (1, ["lesions/1/model.onnx"])
    assert f"MAY STILL SERVE IT: {FIRST}; " in harness.messages[-1]
    server.start()
    harness.reconcile_until_stable(None)
    assert (harness.revoked_gauge, onnx_files(models)) == (0, [])
    harness.reconcile_until_stable(make_release(SECOND))
    assert server.ready("lesions", 1)


def test_revoked_release_is_kept_until_its_requests_finish(fake_triton, models, make_release):
    harness = Harness(models, fake_triton.port)
    harness.reconcile_until_stable(make_release(FIRST))
    fake_triton.busy.add("lesions")
    harness.triton.reconcile(None)
    assert (harness.revoked_gauge, fake_triton.ready("lesions", 1), len(onnx_files(models))) == (1, False, 1)
    fake_triton.finish("lesions")
    harness.reconcile_until_stable(None)
    assert (harness.revoked_gauge, onnx_files(models)) == (0, [])


def test_slow_load_is_awaited_and_load_failure_is_reported(fake_triton, models, make_release, monkeypatch):
    monkeypatch.setattr(driver, "CALL_SECONDS", 0.2)
    harness = Harness(models, fake_triton.port)
    for version, content in ((FIRST, b"a model"), (SECOND, INVALID_MODEL)):
        slow = make_release(version, model=content)
        fake_triton.may_load.clear()
        for _ in range(2):
            harness.triton.reconcile(slow)
            assert f"is loading {version}" in harness.messages[-1]
        fake_triton.may_load.set()
        if content != INVALID_MODEL:
            harness.reconcile_until_stable(slow)
    until(lambda: fake_triton.states["lesions", 2][0] == "UNAVAILABLE", "the failure")
    harness.triton.reconcile(slow)
    assert "Protobuf parsing failed" in harness.messages[-1]
    assert fake_triton.ready("lesions", 1)


def test_revoked_release_is_unloaded_despite_dangling_symlink_in_repository(fake_triton, models, make_release):
    harness = Harness(models, fake_triton.port)
    harness.reconcile_until_stable(make_release(FIRST))
    (models / "theirs").symlink_to("nowhere")
    harness.triton.reconcile(None)
    assert not fake_triton.ready("lesions", 1)
    assert f"failed to stat file {models / 'theirs'}" in harness.messages[-1]


def test_foreign_model_with_same_name_is_not_replaced(fake_triton, models, make_release):
    (models / "lesions/1").mkdir(parents=True)
    (models / "lesions/1/model.onnx").touch()
    (models / "lesions/notes").mkdir()
    (models / "lesions/notes/release.json").write_text('{"version": "mine"}')
    harness = Harness(models, fake_triton.port)
    harness.triton.reconcile(make_release(FIRST))
    assert "is somebody else's model" in harness.messages[-1]
    assert onnx_files(models) == ["lesions/1/model.onnx"]


@pytest.mark.parametrize("interrupted_at", ["labels.txt", "config.pbtxt", "1/model.onnx"])
def test_interrupted_copy_is_completed_on_next_reconcile(
    fake_triton, models, make_release, interrupted_at: str, monkeypatch
):
    """The copy stops at the file `interrupted_at`, or after the last file, before Triton's config is in place."""
    first = make_release(FIRST)

    def stop(*_: object) -> None:
        raise KeyboardInterrupt

    copy = shutil.copyfile
    link = Path.hardlink_to
    monkeypatch.setattr(
        shutil, "copyfile", lambda source, target: (stop if source.name == interrupted_at else copy)(source, target)
    )
    monkeypatch.setattr(Path, "hardlink_to", lambda *paths: link(*paths) or stop())
    with pytest.raises(KeyboardInterrupt):
        Harness(models, fake_triton.port).triton.reconcile(first)
    monkeypatch.undo()
    assert not (models / "lesions/config.pbtxt").exists()
    Harness(models, fake_triton.port).reconcile_until_stable(first)
    assert fake_triton.ready("lesions", 1)
    for name in ("config.pbtxt", "labels.txt"):
        assert (models / "lesions" / name).read_bytes() == (first / name).read_bytes()


def test_revoked_release_is_kept_and_flagged_if_triton_uses_another_repository(
    fake_triton, models, make_release, tmp_path
):
    Harness(models, fake_triton.port).reconcile_until_stable(make_release(FIRST))
    (tmp_path / "elsewhere").mkdir()
    other = FakeTriton(tmp_path / "elsewhere")
    harness = Harness(models, other.port)
    harness.triton.reconcile(None)
    other.stop()
    assert f"does not see {models / 'lesions'}" in harness.messages[-1]
    assert (harness.revoked_gauge, onnx_files(models)) == (1, ["lesions/1/model.onnx"])


def test_revoked_release_is_unloaded_even_if_next_one_fails_to_load(fake_triton, models, make_release):
    harness = Harness(models, fake_triton.port)
    harness.reconcile_until_stable(make_release(FIRST))
    harness.triton.revoked = [FIRST]
    harness.triton.reconcile(make_release(SECOND, model=INVALID_MODEL))
    assert not fake_triton.ready("lesions", 1)
    assert onnx_files(models) == []


HTTP_OK_PREFIX = b"HTTP/1.1 200 OK\r\nContent-Length: "


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"", "has not answered since"),
        (b"\0\0\x12\4", "has not answered since"),  # Triton's gRPC port
        (HTTP_OK_PREFIX + b"9\r\n\r\n[", "does not answer as a Triton"),
        (HTTP_OK_PREFIX + b"6\r\n\r\n<html>", "does not answer as a Triton"),
        (HTTP_OK_PREFIX + b"3\r\n\r\n[1]", "does not answer as a Triton"),
        (HTTP_OK_PREFIX + b"100000\r\n\r\n" + b"[" * 100000, "does not answer as a Triton"),
        (b'HTTP/1.1 403 No\r\nContent-Length: 16\r\n\r\n{"error":"key\n"}', "answers 403"),
        (b"HTTP/1.1 301 Moved\r\nLocation: http://localhost:1/\r\nContent-Length: 0\r\n\r\n", "answers 301"),
    ],
)
def test_invalid_http_response_from_triton_is_reported(models, make_release, response: bytes, message: str):
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            while True:
                try:
                    connection, _ = listener.accept()
                except OSError:
                    return
                with connection:
                    connection.recv(1 << 16)
                    connection.sendall(response)

        threading.Thread(target=serve, daemon=True).start()
        harness = Harness(models, listener.getsockname()[1])
        harness.triton.reconcile(make_release(FIRST))
        listener.shutdown(socket.SHUT_RDWR)
    assert message in harness.messages[-1]


@pytest.mark.parametrize(
    ("address", "url"),
    [
        ("localhost:8000", "http://localhost:8000"),
        ("http://localhost:8000/", "http://localhost:8000"),
        ("https://triton.example.org", "https://triton.example.org"),
        ("[::1]:8000", "http://[::1]:8000"),
        ("", None),
        ("grpc://localhost:8001", None),
        ("localhost:http", None),
        ("http://[::1", None),
        ("localhost:8000/v2", None),
    ],
)
def test_triton_address_is_normalized_to_url_or_rejected(models, address: str, url: str | None):
    if url:
        assert Triton(address, "", models, print, Metrics().serving_revoked).url == url
    else:
        with pytest.raises(UsageError, match="is no address"):
            Triton(address, "", models, print, Metrics().serving_revoked)


def test_triton_header_must_be_key_equals_value(models):
    with pytest.raises(UsageError, match="is not KEY=VALUE"):
        Triton("localhost:1", "key: value", models, print, Metrics().serving_revoked)


def test_repository_gets_a_releases_new_description(fake_triton, models, make_release):
    harness = Harness(models, fake_triton.port)
    release = make_release(FIRST)
    harness.reconcile_until_stable(release)
    evaluated = f'{{"version": "{FIRST}", "evaluation": {{}}}}'
    (release / "release.json").write_text(evaluated)
    harness.reconcile_until_stable(release)
    assert [path.read_text() for path in models.rglob("release.json")] == [evaluated]
