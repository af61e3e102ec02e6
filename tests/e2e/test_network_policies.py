"""The charts' NetworkPolicies, between Pods that have the components' labels and listen on all of their ports.

Egress to the API server is not tested: on a single node, no plugin filters traffic to the Pod's own node.
"""

import json
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

from aggregator.cluster.job_manifests import JOB_LABELS
from devcluster.images import AGGREGATOR
from tests.charts.rendering import AGENT, pod_of, render
from tests.e2e.space import Space

UPLOADS, METRICS, HTTP, GRPC = PORTS = 8443, 9090, 8000, 8001
OUTSIDERS = "stranger", "prometheus"  # Pods without a policy; the second is in one of the `metricsNamespaces`
ALLOWED = {
    *product(("agent", "serving", *OUTSIDERS), ["receiver"], [UPLOADS]),
    *product(["agent"], OUTSIDERS, [UPLOADS]),  # the chart knows only the aggregator's port, not its address
    *product(OUTSIDERS, ["serving"], [HTTP, GRPC]),
    *product(["prometheus"], ["agent", "operator", "receiver", "serving"], [METRICS]),
    *product(["stranger"], ["prometheus"], PORTS),
    *product(["prometheus"], ["stranger"], PORTS),
}
ENFORCEMENT_SECONDS = 300  # a plugin that has applied no policy by then never will

LISTEN = f"""
import select, socket
servers = [socket.create_server(("", port)) for port in {PORTS}]
while True:
    for server in select.select(servers, [], [])[0]:
        server.accept()[0].close()
"""
CONNECT = f"""
import concurrent.futures, itertools, json, socket, sys
addresses = json.loads(sys.argv[1])
def connects(target):
    with socket.socket() as client:
        client.settimeout(5)
        return client.connect_ex((addresses[target[0]], target[1])) == 0
targets = list(itertools.product(addresses, {PORTS}))
results = concurrent.futures.ThreadPoolExecutor(len(targets)).map(connects, targets)
print(json.dumps(list(itertools.compress(targets, results))))
"""


def test_policies_allow_exactly_the_documented_connections(cluster, helm, make_space):
    if cluster.is_local:
        pytest.skip("the node on this machine enforces no network policies; kind does")
    aggregator, hospital, monitoring = (make_space() for _ in range(3))
    pods = Pods()
    pods.start("stranger", aggregator, {})
    pods.start("prometheus", monitoring, {})
    require_enforcement(pods, aggregator)

    common = {"networkPolicy": {"metricsNamespaces": [monitoring.name]}}
    serving = {"serving": {"enabled": True, "open": True, "policy": "trial"}}
    policies = []
    for space, chart, values in (aggregator, "aggregator", serving), (hospital, "agent", AGENT):
        for manifest in render(helm, chart, values | common, f"--namespace={space.name}"):
            if manifest["kind"] == "NetworkPolicy":
                policies.append(manifest)
            elif manifest["kind"] == "Deployment":
                labels = pod_of(manifest)["metadata"]["labels"]
                pods.start(labels["app.kubernetes.io/name"].removeprefix("datavector-"), space, labels)
    pods.start("job", aggregator, JOB_LABELS)
    assert pods.settle_on(pods.all_pairs()) == pods.all_pairs(), "the control: without policies, all connect"

    cluster.apply(*policies)
    assert pods.settle_on(ALLOWED) == ALLOWED


def require_enforcement(pods, space):
    """Go on only if a policy that denies everything separates two Pods."""
    assert pods.settle_on(pods.all_pairs()) == pods.all_pairs()
    spec = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
    space.apply(
        {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "deny"}, "spec": spec}
    )
    if pods.settle_on(set()):
        assert not space.cluster.is_disposable, "kind enforces no policies"
        pytest.skip("this cluster's network plugin enforces no policies")
    space.delete("networkpolicies/deny")


class Pods:
    """Listening Pods. A connection is (source, target, port)."""

    def __init__(self):
        self._spaces = {}
        self._addresses = {}

    def start(self, name, space, labels):
        space.run_pod(name, AGGREGATOR.tag, ["python", "-c", LISTEN], labels=labels)
        self._spaces[name] = space
        self._addresses[name] = space.get(f"pods/{name}")["status"]["podIP"]

    def all_pairs(self):
        return {link for link in product(self._spaces, self._spaces, PORTS) if link[0] != link[1]}

    def settle_on(self, expected):
        """Return the connections that succeed, once they are the expected ones or the plugin has had its time."""
        deadline = time.monotonic() + ENFORCEMENT_SECONDS
        while True:
            with ThreadPoolExecutor() as pool:
                connections = set().union(*pool.map(self._connections_from, self._spaces))
            if connections == expected or time.monotonic() > deadline:
                return connections

    def _connections_from(self, source):
        others = {name: address for name, address in self._addresses.items() if name != source}
        output = self._spaces[source].kubectl("exec", source, "--", "python", "-c", CONNECT, json.dumps(others))
        return {(source, target, port) for target, port in json.loads(output)}


@pytest.fixture
def make_space(cluster):
    names = []

    def make():
        names.append(f"test-{uuid.uuid4().hex[:8]}")
        cluster.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": names[-1]}})
        space = Space(cluster, names[-1])
        space.until(lambda: space.items("serviceaccounts"))
        return space

    yield make
    for name in names:
        cluster.delete(f"namespaces/{name}", wait=False)
