"""Clients move to another replica, as behind a Kubernetes Service, when their connection ages or the server stops."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from threading import Semaphore

import numpy as np
import pytest
import tritonclient.grpc as triton
import urllib3

from tests.datavector.apps.serving.conftest import serving
from tests.peers.link import Link

WITH_SHORT_CONNECTIONS = """
from datavector.apps.serving import server
from datavector.commands.main import main
server.MAX_CONNECTION_AGE_SECONDS = 1
main()
"""
WITH_SIGTERM_DURING_INFERENCE = """
import asyncio, signal
from datavector.apps.serving import grpc_service, server
from datavector.commands.main import main
infer, stop = grpc_service._infer, grpc_service.GrpcServer.stop
stopping = asyncio.Event()

async def infer_once_stopping(*arguments):
    signal.raise_signal(signal.SIGTERM)
    await stopping.wait()
    return await infer(*arguments)

async def announce_stop(*arguments):
    if server.GRACE_SECONDS:
        stopping.set()
    await stop(*arguments)

server.GRACE_SECONDS = {grace_seconds}
grpc_service._infer, grpc_service.GrpcServer.stop = infer_once_stopping, announce_stop
main()
"""


@contextmanager
def grpc_client(address):
    """Yield a function that runs an inference over one channel, and returns the version that answered."""
    pixels = np.zeros((1, 8, 8, 3), np.uint8)
    tensor = triton.InferInput("images", pixels.shape, "UINT8").set_data_from_numpy(pixels)
    with triton.InferenceServerClient(address, channel_args=[("grpc.enable_http_proxy", 0)]) as client:
        yield lambda: client.infer("brain", [tensor]).get_response().model_version


@contextmanager
def http_client(address):
    """The same over one keep-alive connection."""
    tensor = {"name": "images", "shape": [1, 8, 8, 3], "datatype": "UINT8", "data": [0] * 192}
    with urllib3.connection_from_url(f"http://{address}", retries=False) as pool:
        yield lambda: pool.request("POST", "/v2/models/brain/infer", json={"inputs": [tensor]}).json()["model_version"]


def address_of(server, client):
    return server.grpc if client is grpc_client else server.url.removeprefix("http://")


@pytest.mark.parametrize("client", [grpc_client, http_client])
def test_busy_client_moves_to_the_other_replica(make_release, server, client):
    with (
        serving(make_release("brain-2"), "--grpc=127.0.0.1:0", program=("-c", WITH_SHORT_CONNECTIONS)) as first,
        closing(Link(address_of(first, client))) as service,
        client(service.address) as answering_version,
    ):
        assert answering_version() == "brain-2"
        service.target = address_of(server, client)
        while (version := answering_version()) == "brain-2":
            pass
        assert version == "brain-1"


def test_sigterm_ends_no_grpc_call_with_cancelled(make_release, serve):
    server = serve(make_release("brain-1"), "--grpc=127.0.0.1:0")
    answers = Semaphore(0)
    statuses = set()

    def call_until_server_exits():
        with grpc_client(server.grpc) as answering_version:
            while server.process.poll() is None:
                try:
                    answering_version()
                    answers.release()
                except triton.InferenceServerException as error:
                    statuses.add(error.status())

    with ThreadPoolExecutor(16) as pool:
        clients = [pool.submit(call_until_server_exits) for _ in range(16)]
        for _ in range(200):
            answers.acquire()
        server.process.terminate()
    assert [client.exception() for client in clients] == [None] * 16
    assert statuses == {"StatusCode.UNAVAILABLE"}
    assert server.process.returncode == 0


@pytest.mark.parametrize("grace_seconds", [20, 0])
def test_running_grpc_call_finishes_within_the_grace_period_or_gets_unavailable(make_release, grace_seconds):
    program = WITH_SIGTERM_DURING_INFERENCE.format(grace_seconds=grace_seconds)
    with (
        serving(make_release("brain-1"), "--grpc=127.0.0.1:0", program=("-c", program)) as server,
        grpc_client(server.grpc) as answering_version,
    ):
        if grace_seconds:
            assert answering_version() == "brain-1"
        else:
            with pytest.raises(triton.InferenceServerException, match="UNAVAILABLE"):
                answering_version()
        assert server.process.wait() == 0
