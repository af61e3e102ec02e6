"""The cost of an upload beside Python's ssl, the receiver's memory, and the cost of resuming after an outage."""

import hashlib
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import Ledger
from agent.transport.upload import upload
from bench.common.resources import cpu_seconds, resident_mib
from datavector.artifacts.base_model import BaseModelFolder
from datavector.pki.authority import init_authority, issue_aggregator, issue_hospital
from datavector.wire.upload_chunks import CHUNK_BYTES
from tests.peers.link import Link, Mode
from tests.peers.serving import ROOT, announce, make_base, make_store, start_process, write_random_vector

VECTOR_BYTES = 350 << 20
CUT_AT_BYTES = 200 << 20
OUTAGE_SECONDS = 10
REPEATS = 3


class Cost(NamedTuple):
    """The CPU time of client and server together, and the wall time."""

    cpu_seconds: float
    wall_seconds: float


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        benchmark = UploadBenchmark(Path(folder))
        benchmark.compare_with_ssl()
        benchmark.measure_outage("refuse", "refused")
        benchmark.measure_outage("reset", "accepted, then reset")


class UploadBenchmark:
    """A vector of 350 MiB, certificates, and a fresh receiver process for every measurement."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.certificates = folder / "certificates"
        init_authority(self.certificates)
        issue_aggregator(self.certificates, server_names=["localhost"])
        issue_hospital(self.certificates, "north")
        self.base: BaseModelFolder = make_base(folder / "base", elements=VECTOR_BYTES // 4)
        self.vector = write_random_vector(folder / "vector", self.base)
        self.info = announce(self.vector, self.base)

    def compare_with_ssl(self) -> None:
        """Send the vector by upload and over Python's ssl, in turns. The cheapest of each counts."""
        discarded = []
        stored = []
        uploaded = []
        peaks_mib = []
        for repeat in range(REPEATS):
            discarded.append(self._over_ssl())
            stored.append(self._over_ssl(store=self.folder / "stored"))
            cost, peak_mib = self._over_grpc(f"store-{repeat}")
            uploaded.append(cost)
            peaks_mib.append(peak_mib)
        upload_cpu, upload_wall = min(uploaded)
        gib = VECTOR_BYTES / 2**30
        print(
            f"{'350 MiB over loopback, mutual TLS 1.3':<44}{'CPU-s per GiB':>14}{'ratio':>7}{'wall s':>8}{'ratio':>7}"
        )
        for name, (cpu, wall) in (
            ("Python ssl", min(discarded)),
            ("Python ssl, SHA-256, file, fsync", min(stored)),
            ("upload (checked, committed)", min(uploaded)),
        ):
            print(f"{name:<44}{cpu / gib:>14.2f}{upload_cpu / cpu:>7.2f}{wall:>8.2f}{upload_wall / wall:>7.2f}")
        print(f"receiver peak RSS {max(peaks_mib):.0f} MiB")

    def measure_outage(self, outage: Mode, description: str) -> None:
        """Measure an upload whose link is cut at 200 MiB, and restored ten seconds later."""
        store = make_store(self.folder / f"store-{outage}", self.base)
        process, address = start_process(store.root, self.certificates)
        link = Link(address)
        link.cut_at(CUT_AT_BYTES, then=outage)
        restored_at: list[float] = []

        def restore_link() -> None:
            link.was_cut.wait()
            time.sleep(OUTAGE_SECONDS)
            link.set("open")
            restored_at.append(time.monotonic())

        threading.Thread(target=restore_link, daemon=True).start()
        sent_bytes = self._upload(link.address, outage)
        seconds = time.monotonic() - restored_at[0]
        process.kill()
        process.wait()
        link.close()
        size = store.blob("north", self.info.sha256).stat().st_size
        print(
            f"cut at 200 MiB, {description + ' for 10 s:':<30} {(sent_bytes - size) / CHUNK_BYTES:.1f} chunks resent, "
            f"{(link.sent - size) / CHUNK_BYTES:.1f} MiB more on the wire, "
            f"done {seconds:.1f} s after the link was restored"
        )

    def _over_grpc(self, store: str) -> tuple[Cost, float]:
        """Return the cost of one upload, and the receiver's peak RSS in MiB."""
        process, address = start_process(make_store(self.folder / store, self.base).root, self.certificates)
        cost = _measure_cost(process.pid, lambda: self._upload(address, store))
        peak = resident_mib(process.pid, peak=True)
        process.kill()
        process.wait()
        for path in (self.folder / store / "blobs").rglob("*"):
            if path.is_file():
                path.unlink()
        return cost, peak

    def _upload(self, address: str, name: str) -> int:
        """Upload the vector, and return the number of bytes passed to gRPC, including those that were resent."""
        credentials = CertificateFiles(*(self.certificates / file for file in ("north.crt", "north.key", "ca.crt")))
        sent_bytes = 0
        last_offset = 0

        def count(offset: int, _total: int) -> None:
            nonlocal sent_bytes, last_offset
            advance = offset - last_offset
            sent_bytes += advance if 0 < advance <= CHUNK_BYTES else CHUNK_BYTES  # any other step is a resumption
            last_offset = offset

        with Client(address, credentials, ledger=Ledger(self.folder / f"{name}.jsonl")) as client:
            upload(client, self.vector, self.info, on_progress=count)
        return sent_bytes

    def _over_ssl(self, *, store: Path | None = None) -> Cost:
        """Send the same bytes over mutual TLS 1.3. With `store`, the receiver hashes them and writes that file."""
        receiver = subprocess.Popen(
            [sys.executable, "-m", "bench.speed.upload", str(self.certificates), *([str(store)] if store else [])],
            cwd=ROOT, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        assert receiver.stdout
        port = int(receiver.stdout.readline())
        context = ssl.create_default_context(cafile=str(self.certificates / "ca.crt"))
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(self.certificates / "north.crt", self.certificates / "north.key")

        def send() -> None:
            with (
                context.wrap_socket(socket.create_connection(("localhost", port)), server_hostname="localhost") as link,
                self.vector.open("rb", buffering=0) as file,
            ):
                while block := file.read(CHUNK_BYTES):
                    link.sendall(block)
                link.recv(1)

        cost = _measure_cost(receiver.pid, send)
        receiver.kill()
        receiver.wait()
        return cost


def _measure_cost(server_pid: int, transfer: Callable[[], object]) -> Cost:
    cpu_start = time.process_time() + cpu_seconds(server_pid)
    wall_start = time.monotonic()
    transfer()
    return Cost(time.process_time() + cpu_seconds(server_pid) - cpu_start, time.monotonic() - wall_start)


def _run_ssl_receiver(certificates: Path, store: Path | None = None) -> None:
    """Receive the vector on one connection, acknowledge it with one byte, and wait to be killed."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(certificates / "ca.crt")
    context.load_cert_chain(certificates / "aggregator.crt", certificates / "aggregator.key")
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        (store or Path(os.devnull)).open("wb", buffering=0) as file,
    ):
        print(listener.getsockname()[1], flush=True)
        with context.wrap_socket(listener.accept()[0], server_side=True) as link:
            buffer = memoryview(bytearray(CHUNK_BYTES))
            digest = hashlib.sha256()
            received = 0
            while received < VECTOR_BYTES and (count := link.recv_into(buffer)):
                received += count
                if store:
                    digest.update(buffer[:count])
                    file.write(buffer[:count])
            if store:
                os.fsync(file.fileno())
            link.send(b".")
            time.sleep(60)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        _run_ssl_receiver(*map(Path, sys.argv[1:]))
    else:
        main()
