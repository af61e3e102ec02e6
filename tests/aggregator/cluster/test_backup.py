"""Manual backup and restore of an aggregator, with the commands of docs/backup-and-restore.md#manual-copies."""

import json
import shutil
from collections.abc import Iterator
from dataclasses import replace
from math import inf
from pathlib import Path

import pytest

from agent.metrics import Metrics
from agent.participant.polling import poll_aggregator
from agent.patient.scheduling import repeat_withdrawals, send_withdrawals
from agent.runtime import Agent
from agent.transport.client import Client
from agent.transport.upload import upload
from agent.transport.withdrawal_replay import WithdrawalReplay
from aggregator.store.deny_list import DENY_LIST_FILE
from aggregator.store.files import Store
from aggregator.store.inbox import View
from datavector.errors import AlreadyWithdrawn
from datavector.utils.fs import write_json
from devcluster.client import Cluster
from devcluster.pages import Terminal, page, section, steps
from tests.agent.conftest import make_agent_settings
from tests.aggregator.cluster.policies import hasty_policy
from tests.cluster.aggregation import CLAIM, Namespace, RunningOperator, in_phase, manifest, phases, waiting_for
from tests.integration.processes import Process, serving
from tests.peers.serving import announce, policy_for_base, write_random_vector
from tests.released.recording import unpack
from tests.released.test_stored_data import pruned_by_crd


@pytest.fixture
def empty_space(cluster: Cluster, space: Namespace) -> Iterator[Namespace]:
    """A second, empty namespace to restore into."""
    name = f"{space.name}-restored"
    cluster.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
    yield Namespace(cluster, name)
    cluster.delete(f"namespaces/{name}", wait=False)


class ClusterAggregator:
    """An operator and a receiver that share a namespace and a store. Both run as local processes, not Pods."""

    def __init__(self, space: Namespace, store: Store, certificates: Path, folder: Path) -> None:
        self.space, self.store, self._folder = space, store, folder
        folder.mkdir()
        (store.root / DENY_LIST_FILE).touch()  # the chart's operator has written it
        kubeconfig = space.grant("operator")
        self.operator = RunningOperator(kubeconfig, space, store.root, folder / "operator.log")
        self._receiver_command = ["receiver", *serving(certificates, store=store.root)]
        self.start_receiver()

    def start_receiver(self) -> None:
        self.receiver = Process(self._receiver_command, self._folder / "receiver.log", KUBECONFIG="/dev/null")
        self.address = self.receiver.wait_for("listening on ").split()[0].replace("127.0.0.1", "localhost")

    def run_documented_steps(self, operation: str, files: Path) -> None:
        """Run the documented command for `save` or `restore` locally instead of in a Pod.

        The command that starts the wait for withdrawals is left out; `embedded/test_restore.py` runs it.
        """
        replacements = {
            "kubectl -n datavector exec deployment/aggregator-receiver -- tar -cf": "tar -cf",
            "kubectl -n datavector exec -i store -- ": "",
            "-C /store ": f"-C {self.store.root} ",
        }
        terminal = Terminal(files, {"PATH": "/usr/bin:/bin", "HOME": str(files)}, files / "transcript")
        (_, save), (_, restore) = steps(section(page("docs/backup-and-restore.md", replacements), "Manual copies"))
        if operation == "save":
            self.space.until(lambda: try_command(terminal, save))
            return
        self.operator.kill()
        self.receiver.terminate()
        terminal.type(restore)
        self.start_receiver()
        self.operator.start()

    def close(self) -> None:
        self.operator.close()
        self.receiver.clear()


def try_command(terminal: Terminal, line: str) -> bool:
    """Run a command. Return False if a file changed meanwhile, in which case the manual says to repeat it."""
    try:
        terminal.type(line)
    except AssertionError as error:
        if "file changed as we read it" not in str(error):
            raise
        return False
    return True


def test_restore_recovers_served_model_and_keeps_all_withdrawals(
    space, empty_space, store, small_base, authority, start_kubelet, connect, request, tmp_path
):
    def start(namespace: Namespace, name: str) -> ClusterAggregator:
        aggregator = ClusterAggregator(namespace, store, authority, tmp_path / name)
        request.addfinalizer(aggregator.close)
        return aggregator

    def send(client: Client, seed: int) -> None:
        path = write_random_vector(tmp_path / f"tau-{seed}", small_base, seed=seed)
        upload(client, path, announce(path, small_base))

    start_kubelet(volumes={CLAIM: store.root})
    aggregator = start(space, "site")
    space.apply(manifest(hasty_policy(name="small", base=small_base.digest, together=1)))
    north, south, west = (connect(aggregator.address, name) for name in ("north", "south", "west"))
    space.until(lambda: north.describe().policies, why=aggregator.operator.tail)
    send(north, seed=1)
    send(south, seed=2)
    (ready,) = space.until(lambda: in_phase(space, "Ready"), why=aggregator.operator.tail)
    send(west, seed=3)
    space.until(lambda: len(in_phase(space, "Ready")) == 2, why=aggregator.operator.tail)
    west.withdraw()
    space.until(lambda: waiting_for(space, "small") == f"{ready} is served", why=aggregator.operator.tail)
    before = phases(space)
    saved_status = space.get(f"modelversions/{ready}")["status"]

    aggregator.run_documented_steps("save", tmp_path)
    north.withdraw()  # after the backup
    aggregator.close()
    shutil.rmtree(store.root)
    Store(store.root)

    aggregator = start(empty_space, "restored")
    south = connect(aggregator.address, "south")
    assert south.poll("small", held=[ready]).revoked == []  # unknown, but not revoked
    aggregator.run_documented_steps("restore", tmp_path)
    south = connect(aggregator.address, "south")
    assert south.poll("small", held=[ready]).revoked == []
    empty_space.until(
        lambda: any(policy.ready_version for policy in south.describe().policies), why=aggregator.operator.tail
    )
    assert south.describe_release("small").version == ready
    empty_space.until(lambda: phases(empty_space) == before, why=aggregator.operator.tail)
    assert empty_space.get(f"modelversions/{ready}")["status"]["readyAt"] == saved_status["readyAt"]
    with pytest.raises(AlreadyWithdrawn):
        send(south, seed=3)
    assert empty_space.items("jobs") == []

    connect(aggregator.address).replay_withdrawals()  # as an agent does when it starts
    empty_space.until_condition(f"modelversions/{ready}", "Revoked", why=aggregator.operator.tail)


def test_withdrawal_by_kubectl_after_backup_is_replayed_after_restore(
    space, empty_space, store, small_base, authority, start_kubelet, connect, request, tmp_path
):
    start_kubelet(volumes={CLAIM: store.root})
    aggregator = ClusterAggregator(space, store, authority, tmp_path / "site")
    request.addfinalizer(aggregator.close)
    space.apply(manifest(policy_for_base(small_base, trigger={"minHospitals": 1, "quietPeriodSeconds": 0})))
    north = connect(aggregator.address)
    space.until(lambda: north.describe().policies, why=aggregator.operator.tail)
    path = write_random_vector(tmp_path / "tau", small_base)
    upload(north, path, announce(path, small_base))
    (ready,) = space.until(lambda: in_phase(space, "Ready"), why=aggregator.operator.tail)
    space.until(
        lambda: north.describe().policies[0].ready_version, why=aggregator.operator.tail
    )  # view.json has it, too
    aggregator.run_documented_steps("save", tmp_path)

    (vector,) = space.items("datavectors")
    vector_path = f"datavectors/{vector['metadata']['name']}"
    space.patch(vector_path, {"spec": {"consent": "Withdrawn"}})
    space.until(lambda: in_phase(space, "Revoked") == [ready], why=aggregator.operator.tail)
    space.until(lambda: f"method=Withdraw vectors={vector['metadata']['name']}" in aggregator.operator.log.read_text())
    agent = make_agent(north, tmp_path)
    space.until(lambda: poll_and_replay(agent), why=aggregator.operator.tail)
    assert send_withdrawals(agent), "the last replay before the store is lost"
    aggregator.close()
    shutil.rmtree(store.root)
    Store(store.root)

    aggregator = ClusterAggregator(empty_space, store, authority, tmp_path / "restored")
    request.addfinalizer(aggregator.close)
    aggregator.run_documented_steps("restore", tmp_path)
    empty_space.until(lambda: in_phase(empty_space, "Ready") == [ready], why=aggregator.operator.tail)
    poll_and_replay(replace(agent, client=connect(aggregator.address)))
    empty_space.until(lambda: in_phase(empty_space, "Revoked") == [ready], why=aggregator.operator.tail)
    assert empty_space.get(vector_path)["spec"]["consent"] == "Withdrawn"


def test_receiver_migrates_an_older_store_and_the_operator_takes_over_its_objects(space, authority, tmp_path, request):
    unpack("7a039ed", tmp_path)
    store = Store(tmp_path / "site/store")
    view = json.loads((store.root / "view.json").read_bytes())
    for kind, key in (("DataVector", "vectors"), ("ModelVersion", "versions"), ("MergePolicy", "policies")):
        for content in view[key]:
            name = content["metadata"]["name"]
            content["spec"] |= {"released": True} if kind == "DataVector" else {}
            stored = pruned_by_crd({**content, "kind": kind, "metadata": {"name": name}})
            space.create(stored)
            space.patch(f"{kind}/{name}", {"status": stored["status"]}, part="status")
    write_json(store.root / "view.json", view)
    link = store.root / "releases/trial"
    served = link.readlink().name
    link.unlink()
    before = phases(space)

    aggregator = ClusterAggregator(space, store, authority, tmp_path / "upgraded")
    request.addfinalizer(aggregator.close)
    assert store.is_migrated()
    space.until(link.is_symlink, why=aggregator.operator.tail)
    assert (link.readlink().name, phases(space)) == (served, before)
    assert {vector.spec.accepted for vector in View.read(store.root).vectors} == {True}


def make_agent(client: Client, state: Path) -> Agent:
    """Return an agent that has been running for a while, so no withdrawal replay is due."""
    return Agent(make_agent_settings(state), client, Metrics(), withdrawal_replay=WithdrawalReplay(due=inf))


def poll_and_replay(agent: Agent) -> list[str]:
    """Poll once, as an agent does. Return the digests that its ledger then records as withdrawn."""
    poll_aggregator(agent, "")
    repeat_withdrawals(agent)
    return [sha256 for _, sha256 in agent.client.ledger.vectors(withdrawn=True)]
