"""Measures `datavector serve`: its speed beside ONNX Runtime in the process of its caller, and its memory.

`python -m bench.serving RELEASE IMAGE` asks with one client and with eight: requests a second, the time that half of
them and 99 % of them took at most, and the first beside that of ONNX Runtime. All take turns, so that other work on the
machine slows all alike.

`python -m bench.serving RELEASE --memory 2048` gives the server so many MiB in a control group, which wants root, and
asks about photographs: many at once, and large ones.

`python -m bench.serving RELEASE IMAGE --strangers` says how long the image waits for an answer: alone, while three
clients with slow lines send 60 MiB each, and after twelve others have sent photographs and left.
"""

from __future__ import annotations

import argparse
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection, HTTPException
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import tritonclient.grpc
import tritonclient.http
from numpy.typing import NDArray
from PIL import Image

from datavector.data.decode import decode
from datavector.release import MODEL_FILE
from datavector.release.predict import Model

ROUNDS, REQUESTS = 10, 8  # requests in each round
CLIENTS = (1, 8)
TELEPHONE, LARGE = (4000, 3000), (8000, 6000)  # pixels of a photograph
PATIENCE = 30  # seconds that somebody waits for an answer
CGROUPS = Path("/sys/fs/cgroup")

Ask = Callable[[], object]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.serving", description=__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("image", type=Path, nargs="?")
    parser.add_argument("--memory", type=int, default=0)
    parser.add_argument("--strangers", action="store_true")
    given = parser.parse_args()
    if given.image and given.strangers:
        wait_for_strangers(given.release, given.image.read_bytes())
    elif given.image:
        compare(given.release, given.image)
    if given.memory:
        print(f"{'with ' + str(given.memory) + ' MiB':<42}{'answered':>10}{'before':>10}{'at most':>10}{'after':>10}")
        for large, together, as_tensors in ((False, 24, False), (False, 16, True), (True, 1, False)):
            strain(given.release, given.memory, LARGE if large else TELEPHONE, together, as_tensors=as_tensors)


def compare(release: Path, image: Path) -> None:
    """Prints how fast the server answers, beside ONNX Runtime."""
    model = Model.open(release, None)
    pixels, name = decode(image, model.input)[None], model.version.rpartition("-")[0]
    plain = onnxruntime.InferenceSession(release / MODEL_FILE, providers=["CPUExecutionProvider"])
    print(f"{pixels.shape[2]} x {pixels.shape[1]} pixels, {ROUNDS * REQUESTS} requests")
    print(f"{'':<34}{'clients':>8}{'requests/s':>12}{'p50, ms':>10}{'p99, ms':>10}{'ratio':>8}")
    with served(release) as (address, grpc, _):
        ways: Mapping[str, Callable[[], Ask]] = {
            "ONNX Runtime in the same process": lambda: lambda: plain.run(None, {"images": pixels}),
            "v2 over HTTP, binary": lambda: over_http(address, name, pixels),
            "v2 over gRPC": lambda: over_grpc(grpc, name, pixels),
            "/predict with the image's file": lambda: as_file(address, image.read_bytes()),
        }
        for clients in CLIENTS:
            measure(ways, clients)


def strain(release: Path, memory: int, size: tuple[int, int], together: int, *, as_tensors: bool) -> None:
    """Prints how many photographs are answered, and the server's memory. They come three times, one after the other."""
    noise = Image.fromarray(np.random.default_rng(0).integers(0, 255, (375, 500, 3), dtype=np.uint8)).resize(size)
    file = BytesIO()
    noise.save(file, "JPEG", quality=85)
    answered, rounds = 0, 1 if together > 1 else 3
    with capped(memory) as group, served(release, group) as (address, _, process):
        name = Model.open(release, None).version.rpartition("-")[0]
        before = resident(process)
        for _ in range(rounds):
            asks = [
                over_http(address, name, np.asarray(noise)[None]) if as_tensors else as_file(address, file.getvalue())
                for _ in range(together)
            ]
            with ThreadPoolExecutor(together) as threads:
                answered += sum(threads.map(succeeds, asks))
        most, after = resident(process, "VmHWM"), resident(process)
    what = f"{together} at once" if together > 1 else f"{rounds} one after the other"
    kind = f"{size[0] * size[1] // 1_000_000} megapixels, {what}{', tensors' if as_tensors else ''}"
    print(f"{kind:<42}{answered:>7}/{rounds * together}{before:>10}{most:>10}{after:>10}", flush=True)


def wait_for_strangers(release: Path, image: bytes) -> None:
    """Prints how long an image waits beside clients that are slow, or have gone."""
    photograph = BytesIO()
    Image.effect_noise(TELEPHONE, 60).convert("RGB").save(photograph, "JPEG")
    with served(release) as (address, _, _), ExitStack() as connections:

        def begin(size: int, sent: bytes) -> socket.socket:
            host, _, port = address.rpartition(":")
            client = connections.enter_context(socket.create_connection((host, int(port))))
            client.sendall(b"POST /predict HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size + sent)
            return client

        def wait() -> str:
            connection = HTTPConnection(address, timeout=PATIENCE)
            started = time.perf_counter()
            try:
                connection.request("POST", "/predict", image)
                connection.getresponse().read()
            except TimeoutError:
                return f"no answer in {PATIENCE} s"
            return f"{time.perf_counter() - started:.2f} s"

        wait()
        print(f"alone: {wait()}")
        slow = [begin(60 << 20, bytes(45 << 20)) for _ in range(3)]
        for client in slow:
            client.sendall(bytes(1 << 16))
        print(f"beside three slow uploads: {wait()}", flush=True)
        for client in slow:
            client.close()
        gone = [begin(len(photograph.getvalue()), photograph.getvalue()) for _ in range(12)]
        time.sleep(0.5)  # as long as these clients are patient
        for client in gone:
            client.close()
        print(f"after twelve clients have gone: {wait()}", flush=True)


def succeeds(ask: Ask) -> bool:
    try:
        ask()
    except (OSError, HTTPException, AssertionError):
        return False
    return True


def resident(process: int, name: str = "VmRSS") -> str:
    """MiB of memory that a process has, or had at most; "killed" if it is gone."""
    found = re.search(rf"{name}:\s+(\d+)", Path(f"/proc/{process}/status").read_text(encoding="utf-8"))
    return str(int(found[1]) // 1024) if found else "killed"


@contextmanager
def capped(memory: int) -> Iterator[str]:
    """A control group of so many MiB: the file into which its processes are written."""
    old = (CGROUPS / "memory").is_dir()
    group = CGROUPS / ("memory" if old else "") / f"datavector-bench-{os.getpid()}"
    group.mkdir()
    (group / ("memory.limit_in_bytes" if old else "memory.max")).write_text(str(memory << 20), encoding="utf-8")
    try:
        yield str(group / "cgroup.procs")
    finally:
        group.rmdir()


@contextmanager
def served(release: Path, group: str = os.devnull) -> Iterator[tuple[str, str, int]]:
    """The server's addresses for HTTP and gRPC, and its process id. It has begun to answer.

    Args:
        group: as `capped` gives it.
    """
    addresses = ("--listen=127.0.0.1:0", "--grpc=127.0.0.1:0")
    command = (sys.executable, "-m", "datavector", "serve", str(release), "--unsigned", *addresses)
    enter = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', group)
    with subprocess.Popen([*enter, *command], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        assert process.stdout
        said = ""
        while not (http := re.search(r"http://(\S+)", said)):
            said += process.stdout.readline()
        grpc = re.search(r"gRPC on (\S+)", said)
        assert grpc
        try:
            yield http[1], grpc[1], process.pid
        finally:
            process.terminate()


def measure(ways: Mapping[str, Callable[[], Ask]], clients: int) -> None:
    """Prints a line for each way. Each client has a connection of its own."""
    asks = {name: [connect() for _ in range(clients)] for name, connect in ways.items()}
    times: dict[str, list[float]] = {name: [] for name in ways}
    spent = dict.fromkeys(ways, 0.0)
    with ThreadPoolExecutor(clients) as threads:
        for turn in range(ROUNDS + 1):
            for name in ways:
                started = time.perf_counter()
                found = [
                    each for client in threads.map(work, asks[name], [REQUESTS // clients] * clients) for each in client
                ]
                if turn:  # the first is for practice
                    spent[name] += time.perf_counter() - started
                    times[name] += found
    beside = np.median(next(iter(times.values())))
    for name, each in times.items():
        half, most = np.percentile(each, [50, 99])
        rate = len(each) / spent[name]
        print(
            f"{name:<34}{clients:>8}{rate:>12.1f}{half * 1000:>10.1f}{most * 1000:>10.1f}{half / beside:>8.2f}",
            flush=True,
        )


def work(ask: Ask, requests: int) -> Sequence[float]:
    """Seconds that each request took."""
    times = []
    for _ in range(requests):
        started = time.perf_counter()
        ask()
        times.append(time.perf_counter() - started)
    return times


def over_http(address: str, name: str, pixels: NDArray[Any]) -> Ask:
    tensor = tritonclient.http.InferInput("images", pixels.shape, "UINT8")
    tensor.set_data_from_numpy(pixels)
    body, length = tritonclient.http.InferenceServerClient.generate_request_body([tensor])
    return post(address, f"/v2/models/{name}/infer", body, {"Inference-Header-Content-Length": str(length)})


def over_grpc(address: str, name: str, pixels: NDArray[Any]) -> Ask:
    client = tritonclient.grpc.InferenceServerClient(address)
    tensor = tritonclient.grpc.InferInput("images", pixels.shape, "UINT8")
    tensor.set_data_from_numpy(pixels)
    return lambda: client.infer(name, [tensor])


def as_file(address: str, image: bytes) -> Ask:
    return post(address, "/predict", image, {})


def post(address: str, path: str, body: bytes, headers: dict[str, str]) -> Ask:
    connection = HTTPConnection(address)

    def ask() -> None:
        connection.request("POST", path, body, headers)
        reply = connection.getresponse()
        assert reply.read()
        assert reply.status == 200

    return ask


if __name__ == "__main__":
    main()
