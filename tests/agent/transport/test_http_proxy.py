"""Connecting through an HTTP proxy, and bypassing it."""

import shutil
from base64 import b64encode

import pytest

from agent import runtime
from agent.settings import AgentSettings, Tls
from agent.transport.http_proxy import dial, find_proxy
from agent.transport.upload import upload
from datavector.errors import Unreachable, UsageError
from datavector.pki.authority import issue_aggregator
from tests.peers.serving import announce, write_random_vector
from tests.peers.tunnel import Tunnel

EXTERNAL_ADDRESS = "merge.example:8443"  # not in DNS, so reachable only through the proxy


@pytest.fixture(autouse=True)
def set_proxy_env(monkeypatch):
    """Clear the proxy variables, and return a function that sets them, `set_proxy_env(https_proxy=...)`."""
    names = ("grpc_proxy", "https_proxy", "http_proxy", "no_proxy", "no_grpc_proxy")
    for name in (*names, *map(str.upper, names)):
        monkeypatch.delenv(name, raising=False)

    def set_all(**values):
        for name, value in values.items():
            monkeypatch.setenv(name, value)

    return set_all


@pytest.fixture
def external_aggregator(start_receiver, small_base, authority, tmp_path):
    """An aggregator whose certificate is valid for EXTERNAL_ADDRESS."""
    shutil.copytree(authority, tmp_path / "certificates")
    issue_aggregator(tmp_path / "certificates", server_names=["merge.example"])
    files = {
        "certificate": tmp_path / "certificates" / "aggregator.crt",
        "key": tmp_path / "certificates" / "aggregator.key",
    }
    return start_receiver(small_base, **files)


@pytest.fixture
def start_proxy():
    """A factory for CONNECT proxies, `start_proxy(target, credentials=...)`."""
    tunnels = []

    def make(target, **options):
        tunnels.append(Tunnel(target, **options))
        return tunnels[-1]

    yield make
    for tunnel in tunnels:
        tunnel.close()


def make_settings(authority, address, state):
    tls = Tls(certificate=authority / "north.crt", key=authority / "north.key", ca=authority / "ca.crt")
    return AgentSettings(hospital="north", aggregator=address, state=state, tls=tls)


def test_vector_is_uploaded_through_proxy_with_basic_auth(
    external_aggregator, start_proxy, connect, small_base, tmp_path
):
    secret = "Basic " + b64encode(b"north:p@ss").decode()
    proxy = start_proxy(external_aggregator.address, credentials=secret)
    client = connect(EXTERNAL_ADDRESS, proxy=proxy.url.replace("http://", "http://north:p%40ss@"))
    path = write_random_vector(tmp_path / "tau", small_base)
    upload(client, path, announce(path, small_base))
    assert [vector.spec.hospital for vector in external_aggregator.records.vectors()] == ["north"]
    assert len(proxy.asked) >= 2  # gRPC, and the TLS handshake that reads the server's identity
    assert set(proxy.asked) == {EXTERNAL_ADDRESS}


def test_agent_uses_proxy_from_environment(external_aggregator, start_proxy, authority, tmp_path, set_proxy_env):
    proxy = start_proxy(external_aggregator.address)
    set_proxy_env(https_proxy=proxy.url)
    with runtime.connect(make_settings(authority, EXTERNAL_ADDRESS, tmp_path), patience_seconds=0) as client:
        assert client.describe().hospital == "north"
        assert client.server_identity() == "spiffe://datavector.local/aggregator"
    assert set(proxy.asked) == {EXTERNAL_ADDRESS}


def test_aggregator_on_loopback_bypasses_proxy(receiver, authority, tmp_path, set_proxy_env):
    set_proxy_env(https_proxy="http://127.0.0.1:1", http_proxy="http://127.0.0.1:1")
    with runtime.connect(make_settings(authority, receiver.address, tmp_path), patience_seconds=0) as client:
        assert client.describe().hospital == "north"
        assert client.server_identity()


def test_proxy_407_is_reported_as_cause(external_aggregator, start_proxy, connect):
    proxy = start_proxy(external_aggregator.address, credentials="Basic other")
    with pytest.raises(
        Unreachable, match=r"not reachable \(the proxy 127\..* rejects .*407.*add merge\.example to no_"
    ):
        connect(EXTERNAL_ADDRESS, proxy=proxy.url).server_identity()


def test_unreachable_proxy_is_reported_as_cause(connect):
    with pytest.raises(Unreachable, match=r"\(the proxy localhost:1 is not reachable itself \(Connection refused\)\)"):
        connect(EXTERNAL_ADDRESS, proxy="http://localhost:1").describe()


@pytest.mark.parametrize(
    ("challenge", "message"),
    [
        (
            'Digest realm="a, b", nonce="1"',
            r"with Digest, and gRPC can only do Basic\); have .* let merge\.example",
        ),
        ("Negotiate, NTLM", "with Negotiate or NTLM, and gRPC can only do Basic"),
        ('Digest realm="out", Basic realm="out"', "rejects this user and password.*; set https_proxy"),
    ],
)
def test_proxy_auth_challenge_is_reported_with_remedy(external_aggregator, start_proxy, connect, challenge, message):
    proxy = start_proxy(external_aggregator.address, credentials="Digest other", challenge=challenge)
    with pytest.raises(Unreachable, match=message):
        connect(EXTERNAL_ADDRESS, proxy=proxy.url.replace("http://", "http://north:secret@")).describe()


def test_non_proxy_server_is_reported_as_cause(receiver):
    with pytest.raises(Unreachable, match=r"the proxy localhost:.* does not answer as one"):
        dial(EXTERNAL_ADDRESS, f"http://{receiver.address}", timeout=5)


@pytest.mark.parametrize(
    ("variables", "proxy"),
    [
        ({}, None),
        ({"https_proxy": "http://out:3128", "http_proxy": "http://other:3128"}, "http://out:3128"),
        ({"http_proxy": "http://out:3128"}, "http://out:3128"),
        ({"HTTPS_PROXY": "http://out:3128/"}, "http://out:3128"),
        ({"grpc_proxy": "http://out:3128", "https_proxy": "http://other:3128"}, "http://out:3128"),
        ({"https_proxy": "out:3128"}, "http://out:3128"),
        ({"https_proxy": "http://out"}, "http://out:80"),
        ({"https_proxy": "http://a:b@out:3128"}, "http://a:b@out:3128"),
        ({"https_proxy": ""}, None),
    ],
)
def test_find_proxy_reads_environment_variables_in_priority_order(set_proxy_env, variables, proxy):
    set_proxy_env(**variables)
    assert find_proxy(EXTERNAL_ADDRESS) == proxy


@pytest.mark.parametrize("address", ["localhost:1", "127.0.0.1:1", "127.8.8.8:1", "[::1]:1"])
def test_loopback_addresses_use_no_proxy(set_proxy_env, address):
    set_proxy_env(https_proxy="http://out:3128")
    assert find_proxy(address) is None


@pytest.mark.parametrize(
    ("address", "no_proxy"),
    [
        (EXTERNAL_ADDRESS, "merge.example"),
        (EXTERNAL_ADDRESS, "other.org, .example"),
        (EXTERNAL_ADDRESS, "*"),
        (EXTERNAL_ADDRESS, "*.example"),
        (EXTERNAL_ADDRESS, "other.org; Merge.example"),
        ("10.1.2.3:8443", "192.168.*;10.*"),
        ("10.1.2.3:8443", "10.1.2.3"),
        ("10.1.2.3:8443", "192.168.0.0/16,10.0.0.0/8"),
        ("[fd00::7]:8443", "fd00::/8"),
    ],
)
def test_addresses_matching_no_proxy_bypass_proxy(set_proxy_env, address, no_proxy):
    set_proxy_env(https_proxy="http://out:3128")
    assert find_proxy(address) == "http://out:3128"
    set_proxy_env(no_proxy=no_proxy)
    assert find_proxy(address) is None


@pytest.mark.parametrize("proxy", ["https://me:secret@out:3128", "socks5://out:1080", "http://out:port", "http://"])
def test_invalid_proxy_url_is_rejected_without_revealing_password(set_proxy_env, proxy):
    set_proxy_env(https_proxy=proxy)
    with pytest.raises(UsageError, match=r"set https_proxy to http://\[user:password@\]host:port") as caught:
        find_proxy(EXTERNAL_ADDRESS)
    assert "secret" not in str(caught.value)
