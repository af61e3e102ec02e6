"""The way into the server: who may ask, how requests arrive, and what ends when a client leaves.

Nobody waits for strangers with slow lines, and nothing is computed for clients that have gone.
"""

from __future__ import annotations

import asyncio
import math
from asyncio import TimerHandle, Transport, timeout
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from starlette.datastructures import Headers
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from datavector.serving.auth import NO_TOKEN, Tokens
from datavector.serving.memory_budget import MEBIBYTE
from datavector.serving.metrics import ANSWERS

MOST_DROPPED = 1024 * MEBIBYTE
SILENCE_SECONDS = 30  # after which a request that does not go on arriving ends
LOOKS = 6  # at a silent request, to see whether others wait for it
HEALTH = ("/v2/health/live", "/v2/health/ready")  # probes ask without a token
# Bytes that a request may have, and that all such requests may have before they wait for each other: lesions never wait
# for photographs, nor these for studies.
LANES = ((MEBIBYTE, 32 * MEBIBYTE), (16 * MEBIBYTE, 48 * MEBIBYTE), (math.inf, 64 * MEBIBYTE))
SLOW = MEBIBYTE / 2  # bytes a second: a line that others wait for must be faster
PATIENCE_SECONDS = 5  # for a line to show how fast it is


class LineResponse(JSONResponse):
    """JSON that ends its line, as programs want it that read line by line."""

    def render(self, content: object) -> bytes:
        return super().render(content) + b"\n"


class Lane:
    """Requests of about one size that have come and are not answered.

    Beyond `most` bytes only one at a time goes on arriving, and it must be fast enough while others wait.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._bytes = 0
        self._first: Arrival | None = None
        self._waiting = 0
        self._left = asyncio.Event()

    @contextmanager
    def request(self) -> Iterator[Arrival]:
        """A request, answered when the block ends."""
        arrival = Arrival(self)
        try:
            yield arrival
        finally:
            self._bytes -= arrival.size
            if self._first is arrival:
                self._first = None
            self._left.set()

    async def count(self, arrival: Arrival, part: bytes) -> None:
        """Counts a part of a request, and waits for its turn to go on."""
        arrival.size += len(part)
        self._bytes += len(part)
        while self._bytes > self._most and self._first not in (None, arrival):
            self._waiting += 1
            self._left.clear()
            try:
                await self._left.wait()
            finally:
                self._waiting -= 1
        if self._bytes > self._most and self._first is None:
            self._first = arrival
            arrival.since, arrival.before = asyncio.get_running_loop().time(), arrival.size

    def is_slow(self, arrival: Arrival) -> bool:
        """True if others wait for a request whose line is slow."""
        seconds = asyncio.get_running_loop().time() - arrival.since
        is_awaited = self._first is arrival and self._waiting > 0
        return is_awaited and seconds >= PATIENCE_SECONDS and arrival.size - arrival.before < SLOW * seconds


class Arrival:
    """A request while it arrives.

    Attributes:
        size: bytes that have come.
        since, before: when it began to arrive alone, and what had come before.
    """

    def __init__(self, lane: Lane) -> None:
        self.lane = lane
        self.size = self.before = 0
        self.since = 0.0


class RequestGate:
    """Lets in who brings a token, and counts the answers. Around the whole application.

    A request of which nothing comes for SILENCE_SECONDS ends as if its client had gone, and so does a slow one that
    others wait for. The work for a client that has gone ends, too.

    An answer waits until its request has arrived: a client that still sends would see a broken connection instead. Of a
    request that does not end, no more than MOST_DROPPED bytes are awaited.
    """

    def __init__(self, app: ASGIApp, tokens: Tokens | None) -> None:
        self._app = app
        self._tokens = tokens
        self._lanes = [(largest, Lane(most)) for largest, most in LANES]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        headers, app = Headers(scope=scope), self._app
        if self._tokens and scope["path"] not in HEALTH and not self._tokens.admit(headers.get("authorization", "")):
            app = UNAUTHORIZED
        length = headers.get("content-length", "")
        size = int(length) if length.isdecimal() else math.inf
        lane = next(lane for largest, lane in self._lanes if size <= largest)
        with lane.request() as arrival:
            await _Exchange(arrival, scope, receive, send).run(app)


class _Exchange:
    """A request and its answer.

    Attributes:
        arriving: True while more may come; False for a client that waits for leave to send.
        whole: set when all has come.
        answered: True once an answer has begun.
    """

    def __init__(self, arrival: Arrival, scope: Scope, receive: Receive, send: Send) -> None:
        self._arrival = arrival
        self._scope = scope
        self._receive = receive
        self._send = send
        self.arriving = "expect" not in Headers(scope=scope)
        self.whole = asyncio.Event()
        self.answered = False

    async def run(self, app: ASGIApp) -> None:
        """Has an application answer, unless the client leaves before."""
        work = asyncio.ensure_future(app(self._scope, self._read, self._answer))
        leaving = asyncio.ensure_future(self._leave())
        leaving.add_done_callback(lambda left: left.cancelled() or work.cancel())
        try:
            await asyncio.wait((work,))
            if not work.cancelled():
                work.result()
        except asyncio.CancelledError:  # the server stops
            work.cancel()
            self.arriving = False
            if not self.answered:
                await STOPPING(self._scope, self._receive, self._answer)
        finally:
            leaving.cancel()

    async def _leave(self) -> None:
        """Ends when the client has gone, which shows once its request has come."""
        await self.whole.wait()
        await self._receive()  # nothing else comes any more

    async def _read(self) -> Message:
        if self.whole.is_set():
            await asyncio.Event().wait()  # `_leave` notices what would come
        message = await self._next_part()
        await self._arrival.lane.count(self._arrival, message.get("body", b""))
        return message

    async def _next_part(self) -> Message:
        message: Message = {"type": "http.disconnect"}
        for _ in range(LOOKS):  # one may pass while the server stands still, and what came then counts
            with suppress(TimeoutError):
                async with timeout(SILENCE_SECONDS / LOOKS):
                    message = await self._receive()
                    break
            if self._arrival.lane.is_slow(self._arrival):
                break
        if self._arrival.lane.is_slow(self._arrival):
            message = {"type": "http.disconnect"}
        self.arriving = message.get("more_body", False)
        if message["type"] == "http.request" and not self.arriving:
            self.whole.set()
        return message

    async def _answer(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            dropped = 0
            while self.arriving and dropped < MOST_DROPPED:
                dropped += len((await self._next_part()).get("body", b""))
            self.answered = True
            if self._scope["path"] not in HEALTH:
                ANSWERS.labels(str(message["status"])).inc()
        await self._send(message)


class ClientConnection(HttpToolsProtocol):
    """A client's connection. It ends if a request's header has not come in SILENCE_SECONDS."""

    _late: TimerHandle | None = None

    def connection_made(self, transport: Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._expect_header()

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self._expect_header()

    def on_headers_complete(self) -> None:
        self._expect_nothing()
        super().on_headers_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        self._expect_nothing()
        super().connection_lost(exc)

    def _expect_header(self) -> None:
        self._expect_nothing()
        self._late = self.loop.call_later(SILENCE_SECONDS, self.transport.close)

    def _expect_nothing(self) -> None:
        if self._late:
            self._late.cancel()


UNAUTHORIZED = LineResponse(
    {"error": NO_TOKEN},
    401,
    {"WWW-Authenticate": 'Basic realm="DataVector", charset="UTF-8"'},
)
STOPPING = LineResponse(
    {"error": "the server stops; ask again, as another one may answer"}, 503, {"Connection": "close"}
)
