"""The receiver beside an operator: two processes that share a store, of which only the operator knows Kubernetes."""

from collections.abc import Callable
from pathlib import Path

import pytest

from agent.transport.client import Client
from agent.transport.upload import Delivery, upload
from aggregator.resources.base_model import BaseModelResource, BaseModelSpec
from aggregator.resources.common import Metadata
from aggregator.resources.version import ModelVersion
from aggregator.store.files import ESSENTIAL_RELEASE_FILES, Store
from aggregator.store.inbox import VIEW_FILE
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import AlreadyWithdrawn, Denied, NotReady
from devcluster.client import KubectlFailed
from tests.cluster.aggregation import Namespace, condition, manifest
from tests.integration.processes import Process, serving, until
from tests.peers.serving import announce, policy_for_base, write_random_vector

DENIED = "datavector-denied"

StartReceiver = Callable[..., Process]


@pytest.fixture
def start_receiver(store: Store, authority: Path, tmp_path: Path, request: pytest.FixtureRequest) -> StartReceiver:
    """Starts `datavector receiver` without access to an API server."""

    def start(*, name: str = "receiver", **environment: str) -> Process:
        command = ["receiver", *serving(authority, store=store.root)]
        process = Process(command, tmp_path / f"{name}.log", KUBECONFIG="/dev/null", **environment)
        request.addfinalizer(process.clear)
        return process

    return start


@pytest.fixture
def policy(space: Namespace, small_base: BaseModelFolder) -> str:
    """A policy `small` that names the BaseModel object `pretrained`."""
    spec = BaseModelSpec(architecture="handmade", classes=("a", "b"), input_size=8, artifact_digest=small_base.digest)
    base = BaseModelResource(metadata=Metadata(name="pretrained"), spec=spec)
    space.apply(manifest(base), manifest(policy_for_base(small_base, baseModelRef="pretrained")))
    return "small"


@pytest.fixture
def send(small_base: BaseModelFolder, tmp_path: Path) -> Callable[..., Delivery]:
    def deliver(client: Client, *, seed: int = 1, sequence: int = 1) -> Delivery:
        path = write_random_vector(tmp_path / f"tau-{seed}", small_base, seed=seed)
        return upload(client, path, announce(path, small_base, sequence=sequence))

    return deliver


def address(receiver: Process) -> str:
    return receiver.wait_for("listening on ").split()[0].replace("127.0.0.1", "localhost")


def consents(space: Namespace) -> dict[str, str]:
    return {item["metadata"]["name"]: item["spec"]["consent"] for item in space.items("datavectors")}


def can_get_release(client: Client) -> bool:
    try:
        return bool(client.describe_release("small").version)
    except NotReady:
        return False


def create_ready_version(space: Namespace, store: Store, base: BaseModelFolder, vector: str) -> str:
    """Makes a Ready version with a vector, as if the operator had; returns its name."""
    digest = space.get(f"datavectors/{vector}")["spec"]["artifact"]["digest"]
    entry = {"dataVector": vector, "hospital": "north", "digest": digest, "sampleCount": 10}
    spec = {
        "policyRef": "small", "baseModelRef": base.digest, "method": {}, "body": 64 * "0",
        "inputs": [entry], "inputsHash": 64 * "0",
    }  # fmt: skip
    model_version = ModelVersion.parse({"metadata": {"name": "small-1"}, "spec": spec})
    (store.release(model_version.name) / "1").mkdir(parents=True)
    for name in ESSENTIAL_RELEASE_FILES:
        (store.release(model_version.name) / name).write_text("a\nb\n")
    space.apply(manifest(model_version))
    status = {"phase": "Ready", "readyAt": "2026-01-01T00:00:00Z"}
    space.patch(f"modelversions/{model_version.name}", {"status": status}, part="status")
    return model_version.name


def test_uploads_and_withdrawals_work_while_operator_is_down_and_sync_afterwards(
    space, store, small_base, policy, start_operator, start_receiver, connect, send
):
    operator = start_operator()
    receiver = start_receiver()
    north = connect(address(receiver))
    south = connect(address(receiver), "south")
    merged = send(north)
    space.until(lambda: consents(space), why=operator.tail)
    assert send(north) == Delivery(merged.vector, 0)
    until(lambda: "1 of 2 have uploaded" in north.describe().policies[0].waiting_for, "what the policy waits for")
    released = create_ready_version(space, store, small_base, merged.vector)
    until(lambda: can_get_release(south), "the release")
    operator.kill()
    kept = send(south, seed=2)
    withdrawn = send(north, seed=3, sequence=2)
    reply = north.withdraw()
    assert set(reply.vectors) == {merged.vector, withdrawn.vector}
    assert list(reply.revoked_versions) == [released]
    assert not can_get_release(south)
    receiver.kill()
    restarted = start_receiver(name="again")
    assert not can_get_release(connect(address(restarted), "south")), "the withdrawal survives a restart"
    operator.start()
    expected = {merged.vector: "Withdrawn", withdrawn.vector: "Withdrawn", kept.vector: "Granted"}
    space.until(lambda: consents(space) == expected, why=operator.tail)
    space.until_condition(f"modelversions/{released}", "Revoked", why=operator.tail)
    assert "Traceback" not in receiver.output + restarted.output


# --- A withdrawal holds, whatever is done to the objects ------------------------------------------------------


def try_delete(space: Namespace, vector: str) -> bool:
    """Delete a DataVector. Return False if the admission policy refuses."""
    try:
        space.delete(f"datavectors/{vector}")
    except KubectlFailed as error:
        if "has not recorded this withdrawal yet" not in str(error):
            raise
        return False
    return True


def test_withdrawn_vector_cannot_be_deleted_before_it_is_recorded_nor_uploaded_again(
    space, store, small_base, policy, start_operator, start_receiver, connect, send
):
    operator = start_operator()
    receiver = address(start_receiver())
    north = connect(receiver)
    south = connect(receiver, "south")
    vector = send(north).vector
    space.until(lambda: consents(space), why=operator.tail)
    version = create_ready_version(space, store, small_base, vector)
    until(lambda: can_get_release(south), "the release")
    operator.kill()
    space.patch(f"datavectors/{vector}", {"spec": {"consent": "Withdrawn"}})
    assert not try_delete(space, vector)
    operator.start()
    space.until(lambda: try_delete(space, vector), why=operator.tail)
    space.until_condition(f"modelversions/{version}", "Revoked", why=operator.tail)
    until(lambda: not can_get_release(south), "the end of the release")
    with pytest.raises(AlreadyWithdrawn):
        send(south)


# --- The deny list --------------------------------------------------------------------------------------------


def set_deny_list(space: Namespace, text: str | None) -> None:
    content = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": DENIED}}
    space.apply({**content, "data": {} if text is None else {"denied": text}})


def is_denied(client: Client, match: str = "deny list") -> bool:
    try:
        client.describe()
    except Denied as error:
        return match in str(error)
    return False


def has_guarded_condition(space: Namespace, status: str, message: str) -> bool:
    guarded = condition(space.get("mergepolicies/small"), "Guarded")
    return guarded.get("status") == status and message in guarded["message"]


def test_deny_list_config_map_denies_until_admitted_and_fails_closed(
    space, store, policy, start_operator, start_receiver, connect, tmp_path
):
    set_deny_list(space, "# nobody\n")
    operator = start_operator(deny_list_config_map=DENIED)
    receiver = address(start_receiver(DATAVECTOR_RECEIVER_TLS__DENY_LIST=str(store.root / "denied")))
    north = connect(receiver)
    south = connect(receiver, "south")
    assert north.describe().hospital == "north"
    set_deny_list(space, "north  # left the trial\n")
    until(lambda: is_denied(north), "the denial")
    assert south.describe().hospital == "south"
    set_deny_list(space, f"serial={south.report.serial}\n")
    until(lambda: is_denied(south), "the denial of a certificate")
    assert is_denied(north)  # as after a rollback
    space.until(
        lambda: has_guarded_condition(space, "True", "not on the list any more: north; `datavector unblock` lifts it"),
        why=operator.tail,
    )
    admission = Process(["unblock", "north", "--store", store.root], tmp_path / "admit.log")
    assert admission.succeed() == "north is not denied any more\n"
    until(lambda: not is_denied(north), "the lift")
    set_deny_list(space, "nörth\n")
    space.until(lambda: has_guarded_condition(space, "False", "line 1: 'nörth'"), why=operator.tail)
    assert is_denied(south)
    set_deny_list(space, None)
    until(lambda: is_denied(north, "cannot read its deny list"), "the loss of the key")
    set_deny_list(space, "")
    until(lambda: not is_denied(north, ""), "the list again")
    space.delete(f"configmaps/{DENIED}")
    until(lambda: is_denied(north, "cannot read its deny list"), "the loss of the list")
    space.until(lambda: "does not exist: EVERYBODY is denied" in operator.tail(), why=operator.tail)


# --- Starting -------------------------------------------------------------------------------------------------


def test_receiver_logs_waiting_for_view_file_and_exits_cleanly_on_sigterm(store, start_receiver):
    receiver = start_receiver()
    assert receiver.wait_for("waiting for ").startswith(
        f"{store.root / VIEW_FILE} (in a cluster the operator writes it)"
    )
    assert receiver.terminate() == 0
    assert "Traceback" not in receiver.output
