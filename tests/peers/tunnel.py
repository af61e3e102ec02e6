"""An in-process HTTP proxy that supports only CONNECT, like a hospital's egress proxy."""

import contextlib
import socket
import threading
from socketserver import StreamRequestHandler, ThreadingTCPServer


class Tunnel(ThreadingTCPServer):
    """A proxy at `url` that connects every client to `target` (host:port), whichever host it requests.

    Args:
        credentials: the required value of `Proxy-Authorization`.
        challenge: the value of `Proxy-Authenticate` in a 407 response.

    Attributes:
        asked: the host:port of each CONNECT request.
    """

    daemon_threads = True

    def __init__(self, target: str, *, credentials: str = "", challenge: str = "") -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        host, _, port = target.rpartition(":")
        self.target = host, int(port)
        self.credentials = credentials
        self.challenge = f"Proxy-Authenticate: {challenge}\r\n" if challenge else ""
        self.asked: list[str] = []
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class _Connection(StreamRequestHandler):
    rbufsize = 0  # bytes after the request belong to the tunnel
    server: Tunnel

    def handle(self) -> None:
        method, address, _ = self.rfile.readline().decode().split()
        headers = dict(line.split(": ", 1) for line in iter(lambda: self.rfile.readline().decode().strip(), ""))
        self.server.asked.append(address)
        if method != "CONNECT" or headers.get("Proxy-Authorization", "") != self.server.credentials:
            self.wfile.write(f"HTTP/1.1 407 Proxy Authentication Required\r\n{self.server.challenge}\r\n".encode())
            return
        with socket.create_connection(self.server.target) as upstream:
            self.wfile.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
            downstream_thread = threading.Thread(target=_pump, args=(upstream, self.connection), daemon=True)
            downstream_thread.start()
            _pump(self.connection, upstream)
            downstream_thread.join()


def _pump(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            sink.sendall(data)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)
