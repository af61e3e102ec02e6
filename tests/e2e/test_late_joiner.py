"""A hospital joins an aggregator on a real node, which has the default policy. The agents run outside the cluster.

With TWO_YEARS=1, the story of tests/integration/two_years.py goes on to its end.
"""

import os
import re
from contextlib import ExitStack

import pytest

from devcluster.images import AGGREGATOR
from devcluster.ports import free_port
from tests.e2e.conftest import terminal
from tests.e2e.space import Space
from tests.e2e.store_mirror import mirror_store
from tests.integration.processes import policy_file
from tests.integration.two_years import TwoYears

NAMESPACE = "years"
KUBECTL = f"kubectl -n {NAMESPACE}"


@pytest.mark.timeout(3600)
def test_late_joiner_gets_the_weight_of_the_first_hospitals(cluster, shell_environment, tmp_path_factory):
    platform = terminal("years", shell_environment, tmp_path_factory)
    space = Space(cluster, NAMESPACE)
    port = free_port()

    def use_base(policy):
        base = policy["baseModelRef"]
        platform.type(
            f"tar -cf - {base} | {KUBECTL} exec -i deployment/aggregator-receiver -- datavector base import -"
        )
        (platform.folder / "policy.yaml").write_text(policy_file(policy))
        platform.type(f"{KUBECTL} apply -f policy.yaml")
        view = story.store / "view.json"
        story.until(lambda: view.exists() and "Collecting: no vector yet" in view.read_text(), "the policy")

    def apply_secrets():
        platform.type(f"datavector certs secret --server --namespace {NAMESPACE} | kubectl apply -f -")

    def describe_waiting_update():
        description = platform.type(f"{KUBECTL} describe mergepolicy")
        print(description)
        for field in (r"Awaited Hospitals:\s+west", r"Reason:\s+JoiningHospital", r"Waits Until:\s+20\d\d-"):
            assert re.search(field, description), field
        assert re.search(r"Normal\s+UpdateStarted .* because a hospital joined", description)
        assert " Retraining " in platform.type(f"{KUBECTL} get mergepolicies")

    with ExitStack() as running:
        story = TwoYears(platform.folder, running)
        apply_secrets()
        platform.type("helm upgrade --install datavector-crds charts/crds --namespace default")
        values = f"image.repository={AGGREGATOR.tag.partition(':')[0]},tls.serverName=localhost,limits.pollSeconds=1"
        platform.type(f"helm install aggregator charts/aggregator --namespace {NAMESPACE} --set {values} --wait")
        running.callback(platform.close)
        platform.type(f"{KUBECTL} port-forward service/aggregator-receiver {port}:8443 &")
        story.address = f"127.0.0.1:{port}"
        story.store = platform.folder / "store"
        story.refresh_store = lambda: mirror_store(space, story.store)
        story.use_base = use_base
        story.load_certificate = apply_secrets
        story.begin()
        story.join_late(describe_waiting_update)
        if os.environ.get("TWO_YEARS"):
            story.keep_growing()
            story.live_on()
