"""Ports for servers that must be told their port before they start."""

import os
import socket
import tempfile
from contextlib import suppress
from pathlib import Path

from datavector.utils.fs import locked

# Below Kubernetes' node ports, and below those that the kernel gives to outgoing connections and to port 0.
PORTS = range(20000, 30000)


def free_port() -> int:
    """Return an unused loopback port. A user's test processes share a counter, so that no two get the same one."""
    counter = Path(tempfile.gettempdir(), f"datavector-tests-{os.getuid()}.port")
    with locked(counter.with_suffix(".lock")):
        counter.touch()
        start = int(counter.read_text(encoding="utf-8") or 0)
        for index in range(start, start + len(PORTS)):
            port = PORTS[index % len(PORTS)]
            with suppress(OSError), socket.create_server(("127.0.0.1", port)):
                counter.write_text(str(index + 1), encoding="utf-8")
                return port
    raise OSError(f"no port in {PORTS} is free")
