"""ASGI middleware: authentication, upload queues, timeouts, and cancellation when a client disconnects.

A slow upload cannot block other clients for long, and nothing is computed for a client that has disconnected.
"""

import asyncio
import math
from asyncio import TimerHandle, Transport, timeout
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from datavector.apps.serving.auth import TOKEN_REQUIRED_MESSAGE, Tokens
from datavector.apps.serving.memory_budget import MEBIBYTE
from datavector.apps.serving.metrics import RESPONSES
from datavector.apps.serving.responses import JsonLineResponse, error_response

MAX_DISCARDED_BYTES = 1024 * MEBIBYTE  # of a rejected request's body, which is read before responding; see RequestGate
IDLE_TIMEOUT_SECONDS = 30  # an upload that is idle for so long is aborted
IDLE_CHECKS = 6  # how often, within one idle timeout, a waiting upload is checked for blocking others
HEALTH_PATHS = ("/v2/health/live", "/v2/health/ready")  # Kubernetes' probes need no token
LOGIN_HEADERS = {"WWW-Authenticate": 'Basic realm="DataVector", charset="UTF-8"'}
# One queue per size class: (largest request, bytes buffered before uploads take turns). So a small image never waits
# for a large photograph, nor a photograph for a whole CT study.
UPLOAD_QUEUES = ((MEBIBYTE, 32 * MEBIBYTE), (16 * MEBIBYTE, 48 * MEBIBYTE), (math.inf, 64 * MEBIBYTE))
MIN_BYTES_PER_SECOND = MEBIBYTE / 2  # for an upload that blocks others
SPEED_GRACE_SECONDS = 5  # before an upload's speed is judged


class UploadQueue:
    """The requests of one size class that are being uploaded or processed.

    Once they buffer more than `max_bytes`, only one upload at a time proceeds, and it is aborted if it is slow while
    others wait.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._bytes = 0
        self._active: Upload | None = None
        self._waiting = 0
        self._request_ended = asyncio.Event()

    @contextmanager
    def request(self) -> Iterator[Upload]:
        """Track one request until the block ends."""
        upload = Upload(self)
        try:
            yield upload
        finally:
            self._bytes -= upload.size
            if self._active is upload:
                self._active = None
            self._request_ended.set()

    async def count(self, upload: Upload, chunk: bytes) -> None:
        """Account for a chunk of an upload, and wait until that upload may proceed."""
        upload.size += len(chunk)
        self._bytes += len(chunk)
        while self._bytes > self._max_bytes and self._active not in (None, upload):
            self._waiting += 1
            self._request_ended.clear()
            try:
                await self._request_ended.wait()
            finally:
                self._waiting -= 1
        if self._bytes > self._max_bytes and self._active is None:
            self._active = upload
            upload.turn_started = asyncio.get_running_loop().time()
            upload.size_at_turn = upload.size

    def is_slow(self, upload: Upload) -> bool:
        """Return whether an upload is too slow and blocks others."""
        seconds = asyncio.get_running_loop().time() - upload.turn_started
        blocks_others = self._active is upload and self._waiting > 0
        return (
            blocks_others
            and seconds >= SPEED_GRACE_SECONDS
            and upload.size - upload.size_at_turn < MIN_BYTES_PER_SECOND * seconds
        )


class Upload:
    """The progress of one request's body.

    Attributes:
        size: bytes received so far.
        turn_started, size_at_turn: the time and `size` when it became the only upload to proceed in its queue.
    """

    def __init__(self, queue: UploadQueue) -> None:
        self.queue = queue
        self.size = 0
        self.size_at_turn = 0
        self.turn_started = 0.0


class RequestGate:
    """Wraps the whole application: checks tokens, queues uploads, and counts responses.

    An upload that is idle for IDLE_TIMEOUT_SECONDS, or slow while it blocks others, is treated as a disconnect. A
    disconnect cancels the request's handler.

    A response is held back until the body has arrived, because a client that is still sending would see a broken
    connection instead. At most MAX_DISCARDED_BYTES are read for that purpose.
    """

    def __init__(self, app: ASGIApp, tokens: Tokens | None) -> None:
        self._app = app
        self._tokens = tokens
        self._queues = [(max_size, UploadQueue(max_bytes)) for max_size, max_bytes in UPLOAD_QUEUES]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        headers = Headers(scope=scope)
        app = self._app
        if (
            self._tokens
            and scope["path"] not in HEALTH_PATHS
            and not self._tokens.is_authorized(headers.get("authorization", ""))
        ):
            app = error_response(scope, 401, TOKEN_REQUIRED_MESSAGE, LOGIN_HEADERS)
        length = headers.get("content-length", "")
        size = int(length) if length.isdecimal() else math.inf
        queue = next(queue for max_size, queue in self._queues if size <= max_size)
        with queue.request() as upload:
            await _Exchange(upload, scope, receive, send).run(app)


class _Exchange:
    """One request and its response.

    Attributes:
        expects_body: more of the body may come. False while a client waits for `100 Continue`.
    """

    def __init__(self, upload: Upload, scope: Scope, receive: Receive, send: Send) -> None:
        self._upload = upload
        self._scope = scope
        self._receive = receive
        self._send = send
        self.expects_body = "expect" not in Headers(scope=scope)
        self.body_received = asyncio.Event()
        self.response_started = False

    async def run(self, app: ASGIApp) -> None:
        """Run the application, and cancel it if the client disconnects."""
        handler = asyncio.ensure_future(app(self._scope, self._read, self._send_response))
        disconnect = asyncio.ensure_future(self._wait_for_disconnect())
        # Cancel the handler when the client disconnects, but not when `finally` cancels the wait for that.
        disconnect.add_done_callback(lambda task: task.cancelled() or handler.cancel())
        try:
            await asyncio.wait((handler,))
            if not handler.cancelled():
                handler.result()
        except asyncio.CancelledError:  # the server stops
            handler.cancel()
            self.expects_body = False
            if not self.response_started:
                await STOPPING(self._scope, self._receive, self._send_response)
        finally:
            disconnect.cancel()

    async def _wait_for_disconnect(self) -> None:
        """Return when the client disconnects after sending its whole request."""
        await self.body_received.wait()
        await self._receive()  # only a disconnect can follow the body

    async def _read(self) -> Message:
        if self.body_received.is_set():
            # Wait until cancelled: the only remaining message is the disconnect, which `_wait_for_disconnect` takes.
            await asyncio.Event().wait()
        message = await self._next_part()
        await self._upload.queue.count(self._upload, message.get("body", b""))
        return message

    async def _next_part(self) -> Message:
        """Receive the next part of the body. An idle or too slow upload gives a disconnect message instead."""
        message: Message = {"type": "http.disconnect"}
        for _ in range(IDLE_CHECKS):  # several short waits, as a single one could expire while the server is stalled
            with suppress(TimeoutError):
                async with timeout(IDLE_TIMEOUT_SECONDS / IDLE_CHECKS):
                    message = await self._receive()
                    break
            if self._upload.queue.is_slow(self._upload):
                break
        if self._upload.queue.is_slow(self._upload):
            message = {"type": "http.disconnect"}
        self.expects_body = message.get("more_body", False)
        if message["type"] == "http.request" and not self.expects_body:
            self.body_received.set()
        return message

    async def _send_response(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            dropped = 0
            while self.expects_body and dropped < MAX_DISCARDED_BYTES:
                dropped += len((await self._next_part()).get("body", b""))
            self.response_started = True
            if self._scope["path"] not in HEALTH_PATHS:
                RESPONSES.labels(str(message["status"])).inc()
        await self._send(message)


class ClientConnection(HttpToolsProtocol):
    """An HTTP connection that is closed if a request's header takes longer than IDLE_TIMEOUT_SECONDS."""

    _header_timer: TimerHandle | None = None

    def connection_made(self, transport: Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._start_header_timer()

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self._start_header_timer()

    def on_headers_complete(self) -> None:
        self._cancel_header_timer()
        super().on_headers_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_header_timer()
        super().connection_lost(exc)

    def _start_header_timer(self) -> None:
        self._cancel_header_timer()
        self._header_timer = self.loop.call_later(IDLE_TIMEOUT_SECONDS, self.transport.close)

    def _cancel_header_timer(self) -> None:
        if self._header_timer:
            self._header_timer.cancel()


STOPPING = JsonLineResponse(
    {"error": "the server is shutting down; retry, as another replica may be available"}, 503, {"Connection": "close"}
)
