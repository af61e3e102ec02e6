"""Releases, and `datavector serve` processes that serve them."""

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from PIL import Image

from datavector.artifacts.base_model import BaseModelFolder
from datavector.labels import Classes
from datavector.release.graph.parity_probes import generate_probes
from datavector.release.write import write_release
from tests.datavector.release.samples import CLASSES, INPUT, lineage, release_of


class Response(NamedTuple):
    status: int
    content: dict


class Server(NamedTuple):
    """The address of a running `datavector serve`, and its process."""

    url: str
    grpc: str
    process: subprocess.Popen[str]

    def request(self, path: str, body: bytes | None = None, **headers: str) -> Response:
        header_fields = {name.replace("_", "-"): value for name, value in headers.items()}
        try:
            with urlopen(Request(f"{self.url}{path}", body, header_fields), timeout=60) as reply:
                return Response(reply.status, json.load(reply))
        except HTTPError as error:
            return Response(error.code, json.load(error))


@contextmanager
def serving(source: Path, *options: str, program: tuple[str, str] = ("-m", "datavector")) -> Iterator[Server]:
    command = (sys.executable, *program, "serve", str(source), "--unsigned", "--listen=127.0.0.1:0")
    process = subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True)
    try:
        grpc = url = ""
        for line in process.stdout:
            if match := re.search(r"gRPC on (\S+)", line):
                grpc = match[1]
            if match := re.search(r"listening on (\S+)", line):
                url = match[1]
                break
        assert url, "the server exited before listening"
        yield Server(url, grpc, process)
    finally:
        process.terminate()
        process.communicate(timeout=60)


@pytest.fixture(scope="session")
def make_release(tiny_release: Path, tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Return a function that writes the release of a version. Tests must not modify it."""
    folder = tmp_path_factory.mktemp("releases")
    weights = tiny_release.with_name("weights")
    base = BaseModelFolder.load(tiny_release.with_name("base"))
    return lambda name: write_release(folder / name, base=base, weights=weights, lineage=lineage(name))


@pytest.fixture(scope="session")
def case_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The release `scans-1` of a case-level model with up to 8 images per case. Tests must not modify it."""
    return release_of(tmp_path_factory.mktemp("cases"), Classes(CLASSES, max_images=8), version="scans-1")


@pytest.fixture(scope="session")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("images") / "image.png"
    Image.fromarray(generate_probes(INPUT)[0][0]).save(path)
    return path


@pytest.fixture(scope="session")
def server(make_release: Callable[[str], Path]) -> Iterator[Server]:
    """A server of the release `brain-1`, with gRPC and a request limit of 1 MiB."""
    with serving(make_release("brain-1"), "--grpc=127.0.0.1:0", "--max-request-mib=1") as running:
        yield running


@pytest.fixture
def serve() -> Iterator[Callable[..., Server]]:
    with ExitStack() as running:
        yield lambda source, *options: running.enter_context(serving(source, *options))
