"""An in-process TCP proxy that simulates an unreliable link: it can cut, refuse, reset, stall and hang up."""

import contextlib
import socket
import ssl
import struct
import threading
import time
from pathlib import Path
from typing import Literal

Mode = Literal["open", "refuse", "reset", "freeze"]

_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


class Link:
    """Forwards connections from `address` to `target` (host:port).

    Attributes:
        target: where new connections go. Open connections keep theirs, as with a Kubernetes Service.
        sent: bytes forwarded to the target so far.
        speed: the limit in bytes per second for each direction; 0 means unlimited.
    """

    def __init__(self, target: str, speed: float = 0) -> None:
        self.target = target
        self._lock = threading.Lock()
        self._mode: Mode = "open"
        self._open: set[socket.socket] = set()
        self._frozen: set[socket.socket] = set()
        self._forwarders: set[threading.Thread] = set()
        self._cut_at: int | None = None
        self._then: Mode = "open"
        self._hang_ups = 0
        self._tls: ssl.SSLContext | None = None
        self.sent = 0
        self.speed = speed
        self.was_cut = threading.Event()
        self._listener = self._listen(0)
        self.address = f"localhost:{self._listener.getsockname()[1]}"

    def cut_at(self, sent: int, *, then: Mode) -> None:
        """Switch to the mode `then` once a total of `sent` bytes has been forwarded."""
        self._cut_at, self._then = sent, then

    def hang_up(self, times: int, certificates: Path, *, then: Mode = "open") -> None:
        """Close the next `times` connections after a TLS handshake as the aggregator, then switch to `then`."""
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(certificates / "aggregator.crt", certificates / "aggregator.key")
        self._tls.load_verify_locations(certificates / "ca.crt")
        self._tls.verify_mode = ssl.CERT_REQUIRED
        self._tls.set_alpn_protocols(["h2"])
        self._hang_ups, self._then = times, then

    def set(self, mode: Mode) -> None:
        """Switch the mode.

        `open` forwards, `refuse` stops listening, and `reset` accepts and then resets. All three cut open connections.
        `freeze` silently drops the traffic of open connections, like a firewall that has lost their state, and
        forwards new ones.
        """
        with self._lock:
            forwarders = [] if mode == "freeze" else [*self._forwarders]
        self._switch(mode)
        for forwarder in forwarders:  # a closed socket sends its reset only once no thread is reading it
            forwarder.join()

    def close(self) -> None:
        with self._lock:
            self._close_listener()
            self._drop()

    def _switch(self, mode: Mode) -> None:
        with self._lock:
            self._mode = mode
            if mode == "freeze":
                self._frozen |= self._open
            else:
                self._drop()
            if mode == "refuse" and self._listener.fileno() >= 0:
                self._close_listener()
            if mode != "refuse" and self._listener.fileno() < 0:
                self._listener = self._listen(int(self.address.rpartition(":")[2]))

    def _listen(self, port: int) -> socket.socket:
        listener = socket.create_server(("127.0.0.1", port), backlog=16)
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()
        return listener

    def _close_listener(self) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = listener.accept()
                if self._mode == "reset":
                    _reset(client)
                    continue
                if self._tls and self._hang_ups:
                    with contextlib.suppress(OSError), self._tls.wrap_socket(client, server_side=True):
                        self._hang_ups -= 1
                    if not self._hang_ups:
                        self._switch(self._then)
                    continue
                host, _, port = self.target.rpartition(":")
                try:
                    server = socket.create_connection((host, int(port)))
                except OSError:
                    _reset(client)
                    continue
                forwarder = threading.Thread(target=self._forward, args=(client, server), daemon=True)
                with self._lock:
                    self._open |= {client, server}
                    self._forwarders.add(forwarder)
                    forwarder.start()

    def _forward(self, client: socket.socket, server: socket.socket) -> None:
        """Forward both directions until they end. Then close the sockets, unless they are frozen."""
        responses = threading.Thread(target=self._pump, args=(server, client, False), daemon=True)
        responses.start()
        self._pump(client, server, True)
        responses.join()
        with self._lock:
            self._forwarders.discard(threading.current_thread())
            for connection in {client, server} - self._frozen:
                self._open.discard(connection)
                connection.close()

    def _pump(self, source: socket.socket, sink: socket.socket, to_target: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if to_target and self._cut_at is not None and self.sent + len(data) > self._cut_at:
                    self._cut_at = None
                    self._switch(self._then)
                    self.was_cut.set()
                if source in self._frozen:
                    return
                if self.speed:
                    time.sleep(len(data) / self.speed)
                sink.sendall(data)
                self.sent += len(data) if to_target else 0
        if source not in self._frozen:
            with contextlib.suppress(OSError):
                sink.shutdown(socket.SHUT_WR)

    def _drop(self) -> None:
        for connection in self._open:
            _reset(connection)
        self._open.clear()


def _reset(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
    connection.close()
