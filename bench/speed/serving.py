"""Speed and memory of `datavector serve`.

    python -m bench.speed.serving RELEASE IMAGE

prints throughput and latency with one client and with eight, beside ONNX Runtime in the caller's process. The APIs take
turns, so that other load on the machine slows all alike.

    python -m bench.speed.serving RELEASE --memory 2048

limits the server to this many MiB in a cgroup, which needs root, and sends photographs: many at once, and large ones.

    python -m bench.speed.serving RELEASE IMAGE --slow-clients

prints the latency of one request: alone, while three slow clients upload 60 MiB each, and after twelve clients have
sent photographs and disconnected.
"""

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

from bench.common.cli import create_parser
from bench.common.resources import resident_mib
from datavector.data.decode import decode
from datavector.inference.predict import Model
from datavector.release import MODEL_FILE

ROUNDS = 10
REQUESTS_PER_ROUND = 8
CLIENT_COUNTS = (1, 8)
PHONE_PHOTOGRAPH = (4000, 3000)  # pixels
LARGE_PHOTOGRAPH = (8000, 6000)
TIMEOUT_SECONDS = 30
CGROUPS = Path("/sys/fs/cgroup")

Request = Callable[[], object]
"""Sends one request on a client's connection, and waits for the response."""


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("image", type=Path, nargs="?")
    parser.add_argument("--memory", type=int, default=0, help="MiB")
    parser.add_argument("--slow-clients", action="store_true")
    arguments = parser.parse_args()
    if arguments.image and arguments.slow_clients:
        measure_beside_slow_clients(arguments.release, arguments.image.read_bytes())
    elif arguments.image:
        compare_apis(arguments.release, arguments.image)
    if arguments.memory:
        print(f"{f'with {arguments.memory} MiB':<42}{'succeeded':>10}{'before':>10}{'peak':>10}{'after':>10}")
        measure_memory(arguments.release, arguments.memory, PHONE_PHOTOGRAPH, clients=24)
        measure_memory(arguments.release, arguments.memory, PHONE_PHOTOGRAPH, clients=16, as_tensors=True)
        measure_memory(arguments.release, arguments.memory, LARGE_PHOTOGRAPH, clients=1)


def compare_apis(release: Path, image: Path) -> None:
    model = Model.open(release, None)
    pixels = decode(image, model.input)[None]
    name = model.version.rpartition("-")[0]
    session = onnxruntime.InferenceSession(release / MODEL_FILE, providers=["CPUExecutionProvider"])
    print(f"{pixels.shape[2]} x {pixels.shape[1]} pixels, {ROUNDS * REQUESTS_PER_ROUND} requests")
    print(f"{'':<34}{'clients':>8}{'requests/s':>12}{'p50, ms':>10}{'p99, ms':>10}{'ratio':>8}")
    with running_server(release) as (address, grpc, _):
        apis: Mapping[str, Callable[[], Request]] = {
            "ONNX Runtime in the same process": lambda: lambda: session.run(None, {"images": pixels}),
            "v2 over HTTP, binary": lambda: http_tensor_request(address, name, pixels),
            "v2 over gRPC": lambda: grpc_tensor_request(grpc, name, pixels),
            "/api/v1/predict with the image's file": lambda: file_request(address, image.read_bytes()),
        }
        for clients in CLIENT_COUNTS:
            print_latencies(apis, clients)


def measure_memory(
    release: Path, limit_mib: int, size: tuple[int, int], *, clients: int, as_tensors: bool = False
) -> None:
    """Print how many requests with a photograph succeed, and the server's memory. A single client sends three."""
    noise = Image.fromarray(np.random.default_rng(0).integers(0, 255, (375, 500, 3), dtype=np.uint8)).resize(size)
    file = BytesIO()
    noise.save(file, "JPEG", quality=85)
    succeeded = 0
    rounds = 1 if clients > 1 else 3
    with memory_cgroup(limit_mib) as cgroup, running_server(release, cgroup) as (address, _, pid):
        name = Model.open(release, None).version.rpartition("-")[0]
        initial_mib = resident_mib(pid)
        for _ in range(rounds):
            if as_tensors:
                requests = [http_tensor_request(address, name, np.asarray(noise)[None]) for _ in range(clients)]
            else:
                requests = [file_request(address, file.getvalue()) for _ in range(clients)]
            with ThreadPoolExecutor(clients) as threads:
                succeeded += sum(threads.map(succeeds, requests))
        memory = f"{initial_mib:>10.0f}{resident_mib(pid, peak=True):>10.0f}{resident_mib(pid):>10.0f}"
    load = f"{clients} at once" if clients > 1 else f"{rounds} in sequence"
    title = f"{size[0] * size[1] // 1_000_000} megapixels, {load}{', tensors' if as_tensors else ''}"
    print(f"{title:<42}{succeeded:>7}/{rounds * clients}{memory}", flush=True)


def measure_beside_slow_clients(release: Path, image: bytes) -> None:
    """Print the latency of a request beside clients that are slow, or have disconnected."""
    photograph = BytesIO()
    Image.effect_noise(PHONE_PHOTOGRAPH, 60).convert("RGB").save(photograph, "JPEG")
    with running_server(release) as (address, _, _), ExitStack() as connections:

        def start_upload(size: int, sent: bytes) -> socket.socket:
            host, _, port = address.rpartition(":")
            client = connections.enter_context(socket.create_connection((host, int(port))))
            client.sendall(b"POST /predict HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size + sent)
            return client

        def measure_latency() -> str:
            connection = HTTPConnection(address, timeout=TIMEOUT_SECONDS)
            started = time.perf_counter()
            try:
                connection.request("POST", "/api/v1/predict", image)
                connection.getresponse().read()
            except TimeoutError:
                return f"no response in {TIMEOUT_SECONDS} s"
            return f"{time.perf_counter() - started:.2f} s"

        measure_latency()  # warms up
        print(f"alone: {measure_latency()}")
        slow = [start_upload(60 << 20, bytes(45 << 20)) for _ in range(3)]
        for client in slow:
            client.sendall(bytes(1 << 16))
        print(f"beside three slow uploads: {measure_latency()}", flush=True)
        for client in slow:
            client.close()
        abandoned = [start_upload(len(photograph.getvalue()), photograph.getvalue()) for _ in range(12)]
        time.sleep(0.5)  # these clients' timeout
        for client in abandoned:
            client.close()
        print(f"after twelve clients have disconnected: {measure_latency()}", flush=True)


def succeeds(request: Request) -> bool:
    try:
        request()
    except OSError, HTTPException, AssertionError:
        return False
    return True


@contextmanager
def memory_cgroup(limit_mib: int) -> Iterator[str]:
    """Create a cgroup with a memory limit, and yield the file into which a process writes its id to join it."""
    is_v1 = (CGROUPS / "memory").is_dir()
    cgroup = CGROUPS / ("memory" if is_v1 else "") / f"datavector-bench-{os.getpid()}"
    cgroup.mkdir()
    limit_file = cgroup / ("memory.limit_in_bytes" if is_v1 else "memory.max")
    limit_file.write_text(str(limit_mib << 20), encoding="utf-8")
    try:
        yield str(cgroup / "cgroup.procs")
    finally:
        cgroup.rmdir()


@contextmanager
def running_server(release: Path, cgroup_procs: str = os.devnull) -> Iterator[tuple[str, str, int]]:
    """Start a server, and yield its HTTP address, gRPC address and process id once it listens.

    Args:
        cgroup_procs: the `cgroup.procs` file of the cgroup in which the server runs.
    """
    addresses = ("--listen=127.0.0.1:0", "--grpc=127.0.0.1:0")
    command = (sys.executable, "-m", "datavector", "serve", str(release), "--unsigned", *addresses)
    join_cgroup = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', cgroup_procs)
    with subprocess.Popen(
        [*join_cgroup, *command], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as process:
        assert process.stdout
        output = ""
        while not (http := re.search(r"http://(\S+)", output)):
            line = process.stdout.readline()
            if not line:
                sys.exit(f"the server did not start; try: datavector serve {release} --unsigned")
            output += line
        grpc = re.search(r"gRPC on (\S+)", output)
        assert grpc
        try:
            yield http[1], grpc[1], process.pid
        finally:
            process.terminate()


def print_latencies(apis: Mapping[str, Callable[[], Request]], clients: int) -> None:
    """Print a line for each API. The ratio is that of its median latency to the first API's.

    Args:
        apis: by name, a function that opens a client's connection.
    """
    requests = {name: [connect() for _ in range(clients)] for name, connect in apis.items()}
    latencies: dict[str, list[float]] = {name: [] for name in apis}
    total_seconds = dict.fromkeys(apis, 0.0)
    with ThreadPoolExecutor(clients) as threads:
        for round_number in range(ROUNDS + 1):
            for name in apis:
                started = time.perf_counter()
                by_client = [*threads.map(time_requests, requests[name], [REQUESTS_PER_ROUND // clients] * clients)]
                if round_number > 0:  # the first round warms up
                    total_seconds[name] += time.perf_counter() - started
                    latencies[name] += [seconds for client in by_client for seconds in client]
    baseline = np.median(next(iter(latencies.values())))
    for name, seconds in latencies.items():
        p50, p99 = np.percentile(seconds, [50, 99])
        rate = len(seconds) / total_seconds[name]
        print(
            f"{name:<34}{clients:>8}{rate:>12.1f}{p50 * 1000:>10.1f}{p99 * 1000:>10.1f}{p50 / baseline:>8.2f}",
            flush=True,
        )


def time_requests(request: Request, count: int) -> Sequence[float]:
    """Repeat a request, and return each latency in seconds."""
    latencies = []
    for _ in range(count):
        started = time.perf_counter()
        request()
        latencies.append(time.perf_counter() - started)
    return latencies


def http_tensor_request(address: str, name: str, pixels: NDArray[Any]) -> Request:
    tensor = tritonclient.http.InferInput("images", pixels.shape, "UINT8")
    tensor.set_data_from_numpy(pixels)
    body, length = tritonclient.http.InferenceServerClient.generate_request_body([tensor])
    return post_request(address, f"/v2/models/{name}/infer", body, {"Inference-Header-Content-Length": str(length)})


def grpc_tensor_request(address: str, name: str, pixels: NDArray[Any]) -> Request:
    client = tritonclient.grpc.InferenceServerClient(address)
    tensor = tritonclient.grpc.InferInput("images", pixels.shape, "UINT8")
    tensor.set_data_from_numpy(pixels)
    return lambda: client.infer(name, [tensor])


def file_request(address: str, image: bytes) -> Request:
    return post_request(address, "/api/v1/predict", image, {})


def post_request(address: str, path: str, body: bytes, headers: dict[str, str]) -> Request:
    connection = HTTPConnection(address)

    def request() -> None:
        connection.request("POST", path, body, headers)
        reply = connection.getresponse()
        assert reply.read()
        assert reply.status == 200

    return request


if __name__ == "__main__":
    main()
