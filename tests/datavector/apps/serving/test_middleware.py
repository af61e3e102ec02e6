"""The server's middleware: slow uploads block no other client, and work for disconnected clients is cancelled."""

import asyncio
import json
import math
import signal
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from starlette.types import Message, Receive, Scope, Send

from datavector.apps.serving import middleware
from datavector.apps.serving.middleware import RequestGate, UploadQueue
from datavector.apps.serving.model_pool import Outputs, ServedModel
from datavector.inference.predict import Model
from tests.datavector.apps.serving.conftest import Server


async def test_upload_queue_over_its_limit_completes_all_requests() -> None:
    queue = UploadQueue(2)
    order = list[str]()

    async def send(name: str) -> None:
        with queue.request() as arrival:
            for _ in range(3):
                await queue.count(arrival, b"1")
                await asyncio.sleep(0)
            order.append(name)

    await asyncio.gather(*map(send, "abc"))
    assert sorted(order) == ["a", "b", "c"]
    with queue.request() as arrival:
        await queue.count(arrival, b"1234")


class Client:
    """A client of a `RequestGate` that sends a request in parts."""

    def __init__(self, size: int) -> None:
        self.scope: Scope = {"type": "http", "path": "/", "headers": [(b"content-length", str(size).encode())]}
        self.parts, self.sent = asyncio.Queue[Message](), list[Message]()

    def post(self, part: bytes, *, more: bool) -> None:
        self.parts.put_nowait({"type": "http.request", "body": part, "more_body": more})

    def disconnect(self) -> None:
        self.parts.put_nowait({"type": "http.disconnect"})

    async def request(self, gate: RequestGate) -> int:
        """Return the status of the response, or 0 if there is none."""

        async def send(message: Message) -> None:
            self.sent.append(message)

        await gate(self.scope, self.parts.get, send)
        return int(self.sent[0]["status"]) if self.sent else 0


async def read_body_app(_: Scope, receive: Receive, send: Send) -> None:
    """An ASGI app that returns 200 once the body has arrived, or 408 if the client disconnects."""
    while (message := await receive()).get("more_body"):
        pass
    status = 200 if message["type"] == "http.request" else 408
    await send({"type": "http.response.start", "status": status, "headers": []})


async def test_small_requests_never_wait_for_large_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "UPLOAD_QUEUES", ((10, 20), (math.inf, 20)))
    gate = RequestGate(read_body_app, None)
    large = [Client(100) for _ in range(3)]
    tasks = [asyncio.create_task(client.request(gate)) for client in large]
    for client in large:
        client.post(bytes(15), more=True)
    small = Client(5)
    small.post(bytes(5), more=False)
    assert await small.request(gate) == 200
    for client in large:
        client.post(b"", more=False)
    assert await asyncio.gather(*tasks) == [200, 200, 200]


async def test_slow_upload_that_blocks_others_gets_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "UPLOAD_QUEUES", ((math.inf, 20),))
    monkeypatch.setattr(middleware, "SPEED_GRACE_SECONDS", 0)
    monkeypatch.setattr(middleware, "MIN_BYTES_PER_SECOND", math.inf)
    monkeypatch.setattr(middleware, "IDLE_TIMEOUT_SECONDS", 0.01)
    gate = RequestGate(read_body_app, None)
    slow = Client(100)
    other = Client(100)
    slow.post(bytes(30), more=True)
    waiting = asyncio.create_task(slow.request(gate))
    other.post(bytes(30), more=True)
    other.post(b"", more=False)
    assert await other.request(gate) == 200
    assert await waiting == 408


async def test_handler_is_cancelled_when_client_disconnects() -> None:
    started = asyncio.Event()
    cancelled = asyncio.Event()

    async def hanging_app(_: Scope, receive: Receive, __: Send) -> None:
        await receive()
        try:
            started.set()
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    client = Client(1)
    client.post(b"1", more=False)
    pending = asyncio.create_task(client.request(RequestGate(hanging_app, None)))
    await started.wait()
    client.disconnect()
    assert await pending == 0
    assert cancelled.is_set()


async def test_cancelled_requests_are_not_sent_to_model(make_release: Callable[[str], Path]) -> None:
    served = ServedModel("brain", make_release("brain-1"), Model.open(make_release("brain-1"), None))
    batch_sizes = list[int]()
    started = asyncio.Event()
    proceed = threading.Event()
    run = served._run
    loop = asyncio.get_running_loop()

    def blocking_run(requests) -> list[Outputs]:
        batch_sizes.append(len(requests))
        loop.call_soon_threadsafe(started.set)
        proceed.wait()
        return run(requests)

    served._run = blocking_run  # type: ignore[method-assign]
    images = np.zeros((1, 8, 8, 3), np.uint8)
    pending = [asyncio.create_task(served.infer(images))]
    await started.wait()
    pending += [asyncio.create_task(served.infer(images)) for _ in range(4)]
    await asyncio.sleep(0)
    for task in pending[1:4]:
        task.cancel()
    await asyncio.wait(pending[1:4])
    proceed.set()
    await asyncio.gather(pending[0], pending[4])
    assert batch_sizes == [1, 1]


def test_pending_request_gets_503_on_shutdown(
    serve: Callable[..., Server], make_release: Callable[[str], Path], tmp_path: Path
) -> None:
    server = serve(make_release("brain-1"))
    Image.new("RGB", (8, 8)).save(tmp_path / "image.png")
    body = (tmp_path / "image.png").read_bytes()
    with socket.create_connection(("127.0.0.1", int(server.url.rpartition(":")[2]))) as client:
        client.sendall(b"POST /predict HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body) + body[:-1])
        assert server.request("/v2/health/live").status == 200
        server.process.send_signal(signal.SIGTERM)
        response = b"".join(iter(lambda: client.recv(65536), b""))
    head, _, content = response.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 503")
    assert "the server is shutting down" in json.loads(content)["error"]
