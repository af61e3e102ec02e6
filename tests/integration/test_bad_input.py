"""Bad input gets one clear message and the right exit code, with no traceback and no data loss."""

import shutil
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import grpc
import pytest

from datavector.pki.authority import init_authority, issue_hospital
from datavector.wire.v1.exchange_pb2 import (
    DescribeReleaseReply,
    DescribeReleaseRequest,
    DescribeReply,
    DescribeRequest,
    FileInfo,
    PolicyInfo,
)
from datavector.wire.v1.exchange_pb2_grpc import ExchangeServicer, add_ExchangeServicer_to_server
from devcluster.ports import free_port
from tests.integration.conftest import POLICY
from tests.integration.processes import Aggregator, Consortium, Process, policy_file, serving

WORKERS = 2


@dataclass(frozen=True)
class BadInput:
    """A case of bad input.

    Attributes:
        code: the expected exit code.
        messages: substrings that the output must contain.
        prepare: sets up the case in its workspace, and returns the command line.
    """

    code: int
    messages: tuple[str, ...]
    prepare: Callable[[Workspace], list[str | Path]]


@dataclass(frozen=True)
class Workspace:
    """The folder of one case, and the running aggregator that all cases share."""

    folder: Path
    consortium: Consortium
    address: str
    store: Path

    def agent(self, *flags: str | Path, hospital: str = "north", **settings: object) -> list[str | Path]:
        """Return the command line of an agent with its own state folder. The default flag is `--preflight`."""
        settings = {"state": self.folder / "state", **settings}
        config = Consortium(
            self.folder,
            self.consortium.certificates,
            self.consortium.base,
            self.consortium.data,
            {"epochs": 1},
            self.consortium.running,
        ).config(hospital, self.address, **settings)
        return ["agent", "--config", config, *(flags or ["--preflight"])]

    def images(self, counts: Mapping[str, int]) -> Path:
        """Create a folder with the given number of images per class."""
        source = sorted((self.consortium.data / "north").rglob("*.png"))
        for label, count in counts.items():
            (self.folder / "images" / label).mkdir(parents=True)
            for image in source[:count]:
                shutil.copy(image, self.folder / "images" / label)
        return self.folder / "images"

    def with_data(self, images: Mapping[str, int]) -> list[str | Path]:
        return self.agent(data={"path": self.images(images)})

    def base(self, architecture: str, *options: str | Path) -> list[str | Path]:
        """Return a `base create` command line."""
        command = ["base", "create", "--architecture", architecture, "--size", "32", "--output", self.folder / "base"]
        return [*command, "--weights", "random", *options]

    def with_manifest(self, text: str) -> list[str | Path]:
        (self.folder / "manifest.csv").write_text(text)
        return self.agent(data={"path": self.folder / "manifest.csv"})

    def with_certificate(self, certificate: Path, ca: Path, *, key: Path | None = None) -> list[str | Path]:
        return self.agent(tls={"certificate": certificate, "key": key or certificate.with_suffix(".key"), "ca": ca})

    def foreign_certificate(self) -> tuple[Path, Path]:
        """Return a certificate for north from another CA, and that CA's certificate."""
        ca = init_authority(self.folder / "foreign")
        return issue_hospital(self.folder / "foreign", "north"), ca

    def aggregator(self, policy: str | None = None, owner: str = "aggregator", **settings: object) -> list[str | Path]:
        """Return the command line of a second aggregator with its own store."""
        (self.folder / "policy.yaml").write_text(policy or policy_file(POLICY))
        defaults = {"store": self.folder / "store", "policy": self.folder / "policy.yaml", "base": self.consortium.base}
        return ["aggregator", *serving(self.consortium.certificates, owner, unsigned=True, **defaults | settings)]


def with_corrupt_images(workspace: Workspace) -> list[str | Path]:
    workspace.with_data({"nevus": 6, "melanoma": 6})
    for image in (workspace.folder / "images" / "nevus").glob("*0.png"):
        image.write_bytes(b"no image")
    return workspace.agent("--once", data={"path": workspace.folder / "images"})


def with_expired_certificate(workspace: Workspace) -> list[str | Path]:
    authority = workspace.folder / "certs"
    shutil.copytree(workspace.consortium.certificates, authority)
    return workspace.with_certificate(issue_hospital(authority, "north", days=-1), authority / "ca.crt")


def with_certificate_trusted_only_by_agent(workspace: Workspace) -> list[str | Path]:
    """Use a certificate from another CA, which passes the agent's checks because the agent trusts both CAs."""
    certificate, ca = workspace.foreign_certificate()
    both = workspace.folder / "both.crt"
    both.write_bytes(ca.read_bytes() + (workspace.consortium.certificates / "ca.crt").read_bytes())
    return workspace.with_certificate(certificate, both)


def write_file(workspace: Workspace, name: str, text: str) -> Path:
    path = workspace.folder / name
    path.write_text(text)
    return path


CASES: dict[str, BadInput] = {
    # a hospital's images
    "no images": BadInput(1, ("holds no image in a folder per class",), lambda ws: ws.with_data({"nevus": 0})),
    "one class only": BadInput(1, ("training images have the label 'nevus'",), lambda ws: ws.with_data({"nevus": 3})),
    "class missing from the base model": BadInput(
        1,
        ("the model has no class 'naevus'", "'naevus' = 'CLASS'"),
        lambda ws: ws.with_data({"naevus": 2, "melanoma": 2}),
    ),
    "no such folder": BadInput(1, ("does not exist",), lambda ws: ws.agent(data={"path": ws.folder / "absent"})),
    "a manifest that names absent files": BadInput(
        1,
        ("manifest.csv, row 2: the file does not exist",),
        lambda ws: ws.with_manifest("file,label\nabsent.png,nevus\n"),
    ),
    "a manifest without labels": BadInput(
        1, ("column 'label' is missing",), lambda ws: ws.with_manifest("file,diagnosis\nabsent.png,nevus\n")
    ),
    "too many corrupt images": BadInput(1, ("of 12 images cannot be decoded, more than 5%",), with_corrupt_images),
    # base models
    "base model differs from the pinned digest": BadInput(
        1, ("is pinned here",), lambda ws: ws.agent(base=f"sha256:{'0' * 64}")
    ),
    "an unknown architecture": BadInput(
        2,
        ("unknown architecture 'resnet19'", "did you mean 'resnet18'"),
        lambda ws: ws.base("resnet19", "--classes", write_file(ws, "classes.txt", "a\nb\n")),
    ),
    "base model with one class": BadInput(
        1,
        ("give at least two classes",),
        lambda ws: ws.base("resnet18", "--classes", write_file(ws, "classes.txt", "a\n")),
    ),
    "base model without images or classes": BadInput(
        2, ("give --images with labelled images, or --classes",), lambda ws: ws.base("resnet18")
    ),
    "base model with too few images": BadInput(
        1,
        ("images has 6 images", "give 20 or more, or none"),
        lambda ws: ws.base("resnet18", "--images", ws.images({"nevus": 3, "melanoma": 3})),
    ),
    "base model with images of an unlisted class": BadInput(
        1,
        ("has no class 'keratosis'",),
        lambda ws: ws.base(
            "resnet18",
            "--images",
            ws.consortium.data / "north",
            "--classes",
            write_file(ws, "classes.txt", "melanoma\nnevus\n"),
        ),
    ),
    # certificates
    "an expired certificate": BadInput(
        1, ("FAIL certificate", "expired on", "replace it with a new certificate"), with_expired_certificate
    ),
    "certificate from another CA": BadInput(
        1,
        ("which is not the CA in",),
        lambda ws: ws.with_certificate(ws.foreign_certificate()[0], ws.consortium.certificates / "ca.crt"),
    ),
    "certificate from a CA that only the agent trusts": BadInput(
        1, ("the aggregator rejects this",), with_certificate_trusted_only_by_agent
    ),
    "untrusted aggregator certificate": BadInput(
        1, ("shows a certificate that is not to be trusted",), lambda ws: ws.with_certificate(*ws.foreign_certificate())
    ),
    "a certificate of another hospital": BadInput(
        1,
        ("this certificate speaks for 'south', but the call is for 'north'",),
        lambda ws: ws.with_certificate(ws.consortium.certificates / "south.crt", ws.consortium.certificates / "ca.crt"),
    ),
    "a key of another certificate": BadInput(
        1,
        ("is not the key of",),
        lambda ws: ws.with_certificate(
            ws.consortium.certificates / "north.crt",
            ws.consortium.certificates / "ca.crt",
            key=ws.consortium.certificates / "south.key",
        ),
    ),
    "a hospital on the deny list": BadInput(
        1, ("'west' or its certificate is on the deny list",), lambda ws: ws.agent(hospital="west")
    ),
    "CA already exists": BadInput(
        2, ("already contains a CA",), lambda ws: ["certs", "init", "--output", ws.consortium.certificates]
    ),
    "invalid server name": BadInput(
        2,
        ("'bücher.example' is neither a DNS name nor an IP address", "such as --server-name"),
        lambda ws: ["certs", "init", "--output", ws.folder / "certs", "--server-name", "bücher.example"],
    ),
    "certificate without an identity": BadInput(
        2,
        ("a certificate has exactly one identity",),
        lambda ws: ["certs", "issue", "--ca-dir", ws.consortium.certificates],
    ),
    "certificate with two identities": BadInput(
        2,
        ("a certificate has exactly one identity",),
        lambda ws: ["certs", "issue", "--hospital", "north", "--aggregator", "--ca-dir", ws.consortium.certificates],
    ),
    "a hospital with a server name": BadInput(
        2,
        ("only the aggregator's certificate has server names",),
        lambda ws: [
            "certs",
            "issue",
            "--hospital",
            "north",
            "--server-name",
            "a.example",
            "--ca-dir",
            ws.consortium.certificates,
        ],
    ),
    "invalid hospital name": BadInput(
        2,
        ("'North_1' is not a valid hospital name",),
        lambda ws: ["certs", "issue", "--hospital", "North_1", "--ca-dir", ws.consortium.certificates],
    ),
    # settings and flags
    "an unknown key in agent.toml": BadInput(
        2, ("unknown setting 'training.epoch'", "did you mean 'epochs'?"), lambda ws: ws.agent(training={"epoch": 3})
    ),
    "a wrong value in agent.toml": BadInput(
        2,
        ("training.epochs: input should be greater than or equal to 0",),
        lambda ws: ws.agent(training={"epochs": -1}),
    ),
    "no settings at all": BadInput(
        2,
        (
            "settings are missing or wrong",
            "aggregator (DATAVECTOR_AGENT_AGGREGATOR): field required",
            "tls.certificate (DATAVECTOR_AGENT_TLS__CERTIFICATE), tls.key (",
        ),
        lambda ws: ["agent"],
    ),
    "flags that exclude each other": BadInput(2, ("exclude each other",), lambda ws: ws.agent("--once", "--preflight")),
    "an unknown flag": BadInput(2, ("No such option: --epoch",), lambda ws: ws.agent("--epoch", "3")),
    "an unknown command": BadInput(2, ("No such command 'blend'",), lambda ws: ["blend"]),
    "unknown policy": BadInput(2, ("the aggregator has these policies: trial",), lambda ws: ws.agent(policy="another")),
    "an unknown field in a policy": BadInput(
        2,
        ("spec.trigger.minHospital is not a known field; did you mean minHospitals?",),
        lambda ws: ws.aggregator(policy_file(POLICY | {"trigger": {"minHospital": 2}})),
    ),
    "a wrong value in a policy": BadInput(
        2,
        ("spec.historyLimit: input should be greater than or equal to 1",),
        lambda ws: ws.aggregator(policy_file(POLICY | {"historyLimit": 0})),
    ),
    "an unknown merge method": BadInput(
        2,
        ("unknown merge method 'summ'", "did you mean 'sum'?"),
        lambda ws: ws.aggregator(policy_file(POLICY | {"method": {"name": "summ"}})),
    ),
    "cohorts with a method that reveals one vector": BadInput(
        2,
        ("trigger.together is 2, and krum releases one hospital's vector as it is choose another method",),
        lambda ws: ws.aggregator(policy_file(POLICY | {"method": {"name": "krum"}, "trigger": {"together": 2}})),
    ),
    "cohort size above minHospitals": BadInput(
        2,
        ("spec.trigger: together is more than minHospitals",),
        lambda ws: ws.aggregator(policy_file(POLICY | {"trigger": {"together": 3}})),
    ),
    "an unknown key in aggregator.toml": BadInput(
        2,
        ("unknown setting 'stor'", "did you mean 'store'?"),
        lambda ws: ["aggregator", "--config", write_file(ws, "aggregator.toml", "stor = 'x'\n")],
    ),
    "policy with an unknown base model": BadInput(
        1, ("the store has 0 base models 'other'",), lambda ws: ws.aggregator(policy_file({"baseModelRef": "other"}))
    ),
    "an aggregator with a hospital's certificate": BadInput(
        1,
        ("is the certificate of spiffe://datavector.local/hospital/south",),
        lambda ws: ws.aggregator(owner="south"),
    ),
    "port in use": BadInput(2, ("cannot listen on",), lambda ws: ws.aggregator(listen=ws.address)),
    "metrics port in use": BadInput(
        2,
        ("metrics cannot be served on port", "Address already in use"),
        lambda ws: ws.agent("--once", metrics_port=int(ws.address.rpartition(":")[2])),
    ),
    "preflight with an unreachable aggregator": BadInput(
        1, ("FAIL aggregator", "is not reachable"), lambda ws: ws.agent(aggregator=f"127.0.0.1:{free_port()}")
    ),
    "unwritable output path": BadInput(
        1, ("error: /proc/certs", "check the path"), lambda ws: ["certs", "init", "--output", "/proc/certs"]
    ),
    "a second aggregator on one store": BadInput(
        2, ("another aggregator uses the store",), lambda ws: ws.aggregator(store=ws.store)
    ),
    # missing releases, stores and folders
    "no Ready release": BadInput(
        1,
        ("policy 'trial' has no Ready version (Collecting: no vector yet; waiting for 2 hospitals)",),
        lambda ws: ["release", "fetch", "--output", ws.folder / "release", *ws.agent("")[1:3]],
    ),
    "verify on a folder without a release": BadInput(
        1, ("SHA256SUMS cannot be read",), lambda ws: ["verify", ws.folder, "--unsigned"]
    ),
    "predict on a folder without a release": BadInput(
        1, ("give the folder of a release",), lambda ws: ["predict", ws.folder, "image.png", "--unsigned"]
    ),
    "status on a folder without a store": BadInput(
        2, ("holds no registry.sqlite",), lambda ws: ["status", "--store", ws.folder]
    ),
    "options before a command": BadInput(
        2, ("options before `ledger` are not for it",), lambda ws: ["agent", "--once", "ledger"]
    ),
    "ledger of a missing state folder": BadInput(
        2, ("is no folder",), lambda ws: ["agent", "ledger", "--state", ws.folder / "absent"]
    ),
    "a demo into a folder with files": BadInput(
        2, ("is not empty",), lambda ws: ["demo", "--output", write_file(ws, "file", "mine").parent]
    ),
}


@pytest.fixture(scope="module")
def shared_aggregator(
    trained_consortium: Consortium, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Consortium, Aggregator]]:
    """An aggregator with an empty store, and with west on its deny list."""
    with ExitStack() as running:
        consortium = replace(trained_consortium, folder=tmp_path_factory.mktemp("shared"), running=running)
        aggregator = consortium.aggregator(POLICY)
        (consortium.folder / "denied").write_text("west  # a trial\n")
        yield replace(consortium, folder=trained_consortium.folder), aggregator


@pytest.fixture(scope="module")
def case_processes(
    shared_aggregator: tuple[Consortium, Aggregator],
    tmp_path_factory: pytest.TempPathFactory,
    request: pytest.FixtureRequest,
) -> Iterator[dict[str, Future[Process]]]:
    """The finished process of each selected case. WORKERS of them run at a time."""
    consortium, aggregator = shared_aggregator
    selected = [item.callspec.params["name"] for item in request.session.items if _is_a_case(item)]

    def run(name: str) -> Process:
        folder = tmp_path_factory.mktemp("case")
        command = CASES[name].prepare(Workspace(folder, consortium, aggregator.address, aggregator.store.root))
        process = Process(command, folder / "log")
        process.wait()
        return process

    with ThreadPoolExecutor(WORKERS) as pool:
        yield {name: pool.submit(run, name) for name in selected}


def _is_a_case(item: pytest.Item) -> bool:
    return item.path == Path(__file__) and "name" in getattr(getattr(item, "callspec", None), "params", {})


@pytest.mark.parametrize("name", CASES)
def test_bad_input_gives_message_and_exit_code_without_traceback(name: str, case_processes: dict[str, Future[Process]]):
    process = case_processes[name].result()
    case = CASES[name]
    assert process.wait() == case.code, process.output
    for message in case.messages:
        assert message in " ".join(process.output.split()), process.output
    assert "Traceback" not in process.output


def test_bad_input_leaves_aggregator_running_and_store_empty(
    shared_aggregator: tuple[Consortium, Aggregator], case_processes: dict[str, Future[Process]]
):
    for case in case_processes.values():
        case.result()
    _, aggregator = shared_aggregator
    assert aggregator.vectors() == []
    assert not list(aggregator.store.root.glob("uploads/*/*"))
    assert "Traceback" not in aggregator.process.output
    assert aggregator.process.terminate() == 0


@pytest.mark.parametrize(("flags", "code"), [([], 0), (["--once"], 1)])
def test_agent_retries_unreachable_aggregator_until_stopped(new_consortium: Consortium, flags: list[str], code: int):
    agent = new_consortium.agent("north", f"127.0.0.1:{free_port()}", *flags)
    agent.wait_for("not reachable since ")
    agent.wait_for("next try in 1.")
    config = new_consortium.folder / "north" / "agent.toml"
    second = new_consortium.start("agent", "--config", config, "--once", log="second")
    assert second.wait() == 1
    assert "another agent uses the state folder" in second.output
    assert agent.terminate() == code
    assert "start it again to go on" in agent.output
    assert "Traceback" not in agent.output


@pytest.mark.parametrize(("flags", "code"), [([], 0), (["--once"], 1)])
def test_agent_exits_cleanly_on_sigterm_during_preflight(new_consortium: Consortium, flags: list[str], code: int):
    agent = new_consortium.agent("north", f"127.0.0.1:{free_port()}", *flags)
    agent.wait_for("ok    certificate")
    assert agent.terminate() == code
    assert "Traceback" not in agent.output


def test_agent_refuses_to_start_on_full_disk(consortium: Consortium, small_disk: Callable[[Path, int], None]):
    aggregator = consortium.aggregator(POLICY)
    small_disk(consortium.folder / "small", 3)
    agent = consortium.agent("north", aggregator.address, "--once", state=consortium.folder / "small" / "state")
    assert agent.wait() == 1
    assert "error: no space left for 71 MiB on the disk of" in agent.output
    assert "Traceback" not in agent.output


class PathTraversalAggregator(ExchangeServicer):
    """An aggregator that announces file names outside the download folder."""

    def Describe(self, request: DescribeRequest, context: grpc.ServicerContext) -> DescribeReply:  # noqa: N802
        outside = [FileInfo(name="../../outside", size=1), FileInfo(name="base.json", size=1)]
        valid = [FileInfo(name="base.safetensors", size=1), FileInfo(name="base.json", size=1)]
        policies = [
            PolicyInfo(name="files", base_digest=f"sha256:{'0' * 64}", base_files=outside),
            PolicyInfo(name="digest", base_digest="sha256:../../outside", base_files=valid),
        ]
        return DescribeReply(hospital="north", policies=policies)

    def DescribeRelease(self, request: DescribeReleaseRequest, context: grpc.ServicerContext) -> DescribeReleaseReply:  # noqa: N802
        return DescribeReleaseReply(version="trial-1", files=[FileInfo(name="../outside", size=1)])


def test_agent_rejects_path_traversal_in_file_names_from_aggregator(new_consortium: Consortium):
    certificate, key, ca = (
        (new_consortium.certificates / name).read_bytes() for name in ("aggregator.crt", "aggregator.key", "ca.crt")
    )
    server = grpc.server(ThreadPoolExecutor(1))
    add_ExchangeServicer_to_server(PathTraversalAggregator(), server)
    credentials = grpc.ssl_server_credentials([(key, certificate)], ca, require_client_auth=True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    server.start()
    try:
        new_consortium.config("north", f"127.0.0.1:{port}")
        exit_codes = []
        outputs = []
        for command in (
            ("agent", "--preflight", "--set", "policy=files"),
            ("agent", "--preflight", "--set", "policy=digest"),
            ("release", "fetch", "--output", new_consortium.folder / "release"),
        ):
            process = new_consortium.run("north", *command)
            exit_codes.append(process.wait())
            outputs.append(process.output)
    finally:
        server.stop(None)
    assert exit_codes == [1, 1, 1]
    assert "announces a base model of other files" in outputs[0]
    assert "policy digest names its base model 'sha256:../../outside'" in outputs[1]
    assert "the aggregator names a file '../outside'" in outputs[2]
    assert not list(new_consortium.folder.rglob("*outside*"))
