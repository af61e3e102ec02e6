"""Clients with a lasting connection move to another replica, as behind a Kubernetes Service, and lose no request."""

from contextlib import closing, contextmanager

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
