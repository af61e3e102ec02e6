"""`datavector init` and `add-hospital`. tests/integration/test_guides.py runs a whole study from a kit."""

import shutil
import tomllib
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from agent.settings import AgentSettings
from aggregator.embedded.policy_file import load_policies
from aggregator.settings import load_aggregator_settings
from datavector.artifacts.base_model import BaseModelFolder
from datavector.commands.main import command_line
from datavector.errors import DataVectorError
from datavector.pki.authority import init_authority, server_names
from datavector.pki.certificate import load_chain_and_key

HOSPITALS = ("--hospital", "north", "--hospital", "south=/srv/export/images.csv")
HOSTILE = "a\"\\ [tls] # ü 🩻 = '${x}': {b}"


def run(*arguments: object) -> str:
    return CliRunner().invoke(command_line(), [*map(str, arguments)], catch_exceptions=False).output


def files(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def init(small_base, tmp_path, monkeypatch):
    """Run the command in an empty folder. Later options override the defaults."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return lambda *options: run("init", "--base", small_base.path, "--address", "merge.example.org:9443", *options)


def test_default_kit_has_no_hospital_key_and_the_ca_key_once(init):
    init(*HOSPITALS)
    keys = {name for name, content in files(Path("study")).items() if b"PRIVATE KEY" in content}
    server_keys = {f"{folder}certs/{name}.key" for folder in ("", "aggregator/") for name in ("aggregator", "releases")}
    assert keys == {"certs/ca.key", *server_keys}
    assert {Path("study", key).stat().st_mode & 0o777 for key in keys} == {0o600}
    assert files(Path("study/north")).keys() == {"agent.toml", "certs/ca.crt"}


def test_aggregator_folder_is_complete_after_a_move(init, small_base, tmp_path):
    init(*HOSPITALS, "--name", "lesions")
    moved = Path("study/aggregator").rename(tmp_path / "server")
    settings = load_aggregator_settings(moved / "aggregator.toml", {})
    (policy,) = load_policies(settings.policy)
    assert (policy.name, policy.spec.expected_members) == ("lesions", ("north", "south"))
    assert policy.spec.base_model_ref == small_base.name
    assert BaseModelFolder.load(settings.base).digest == small_base.digest
    assert "merge.example.org" in server_names(settings.tls.certificate)
    for pair in (settings.tls, settings.signing):
        assert pair.key.is_relative_to(moved)
        assert load_chain_and_key(pair.certificate, pair.key)


def test_moved_hospital_folder_finds_its_own_key_and_the_signed_certificate(init, tmp_path):
    init(*HOSPITALS)
    moved = Path("study/north").rename(tmp_path / "hospital")
    run("certs", "request", "--hospital", "north", "--output", moved / "certs")
    run("certs", "sign", moved / "certs/north.csr", "--hospital", "north", "--ca-dir", "study/certs")
    Path("study/certs/north.crt").rename(moved / "certs/north.crt")
    settings = AgentSettings.load(moved / "agent.toml", {})
    settings.require_known()
    assert load_chain_and_key(settings.tls.certificate, settings.tls.key)
    assert settings.tls.ca.read_bytes() == Path("study/certs/ca.crt").read_bytes()
    assert (settings.hospital, settings.aggregator) == ("north", "merge.example.org:9443")
    assert (settings.state, settings.data.path) == (moved / "state", moved / "images.csv")
    assert AgentSettings.load(Path("study/south/agent.toml"), {}).data.path == Path("/srv/export/images.csv")


def test_trial_gives_each_hospital_only_its_own_key_and_no_port(init):
    init("--trial", "--hospital", "north", "--hospital", "south")
    for hospital in ("north", "south"):
        settings = AgentSettings.load(Path("study", hospital, "agent.toml"), {})
        assert [*Path("study", hospital).rglob("*.key")] == [settings.tls.key]
        assert load_chain_and_key(settings.tls.certificate, settings.tls.key)
        assert settings.metrics_port == 0


@pytest.mark.parametrize(("options", "limit"), [((), 3), (("--trial",), 100)])
def test_only_a_trial_raises_the_daily_limit_on_retrainings(init, options, limit):
    init(*options, "--hospital", "north", "--hospital", "south")
    assert AgentSettings.load(Path("study/north/agent.toml"), {}).training.max_retrains_per_day == limit


@pytest.mark.parametrize(
    ("address", "listen"),
    [
        ("localhost:9443", "127.0.0.1:9443"),
        ("LOCALHOST:9443", "127.0.0.1:9443"),
        ("127.0.1.1:9443", "127.0.1.1:9443"),
        ("[::1]:9443", "[::1]:9443"),
        ("[0:0:0:0:0:0:0:1]:9443", "[0:0:0:0:0:0:0:1]:9443"),
        ("merge.example.org:9443", "0.0.0.0:9443"),
        ("[2001:db8::1]:9443", "[::]:9443"),
    ],
)
def test_aggregator_listens_beyond_loopback_only_for_another_address(init, address, listen):
    init(*HOSPITALS, "--address", address)
    assert load_aggregator_settings(Path("study/aggregator/aggregator.toml"), {}).listen == listen


def test_paths_and_purpose_stay_text_and_numeric_names_stay_names(init):
    Path(HOSTILE).touch()
    purpose = f"{HOSTILE}\n---\nkind: Other"
    init("--trial", "--hospital", f"no={HOSTILE}", "--hospital", "007", "--purpose", purpose)
    settings = AgentSettings.load(Path("study/no/agent.toml"), {})
    settings.require_known()
    assert settings.data.path == Path.cwd() / HOSTILE
    (policy,) = load_policies(Path("study/aggregator/policy.yaml"))
    assert (policy.spec.about.purpose, policy.spec.expected_members) == (purpose, ("no", "007"))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--hospital", "../east"], "not a valid hospital name"),
        (["--hospital", "aggregator"], "not a valid hospital name"),
        (["--hospital", "certs"], "already has a folder 'certs'"),
        (["--hospital", "north"], "already has a folder 'north'"),
        (["--hospital", 'east=a"\n[tls]'], "unprintable"),
        (["--hospital", "east=\udcff"], "unprintable"),
        (["--trial"], "/srv/export/images.csv does not exist"),
        (["--address", "merge.example.org"], "malformed"),
        (["--address", "localhost:65536"], "malformed"),
        (["--address", "10.0.0.256:8443"], "neither a DNS name nor an IP address"),
        (["--name", "Skin Lesions"], "name is invalid"),
        (["--purpose", "x" * 501], "purpose is invalid"),
        (["--critical", "nothing"], "has no class 'nothing'"),
        (["--base", "."], "base"),
    ],
)
def test_wrong_argument_writes_nothing(init, options, message):
    with pytest.raises(DataVectorError, match=message):
        init(*HOSPITALS, *options)
    assert [*Path().iterdir()] == []


def test_critical_class_reaches_the_policy_in_the_models_spelling(init, small_base):
    label = small_base.classes[1]
    init(*HOSPITALS, "--critical", label.upper())
    (policy,) = load_policies(Path("study/aggregator/policy.yaml"))
    assert policy.spec.about.critical == label


def test_single_hospital_is_rejected(init):
    with pytest.raises(DataVectorError, match="at least two hospitals"):
        init("--hospital", "north")


@pytest.mark.parametrize("output", [".", "certs", "certs/ca.key"])
def test_existing_files_are_never_overwritten(init, output):
    init_authority(Path("certs"))
    before = files(Path())
    with pytest.raises(DataVectorError, match="is not an empty folder"):
        init(*HOSPITALS, "--output", output)
    assert files(Path()) == before


def as_of_0_23() -> None:
    Path("study/certs/kit.json").unlink()


def with_folders_sent_away() -> None:
    for name in ("aggregator", "north", "south"):
        shutil.rmtree(Path("study", name))


@pytest.mark.parametrize("change", [as_of_0_23, with_folders_sent_away])
@pytest.mark.parametrize("options", [(), ("--trial",)], ids=["real", "trial"])
def test_later_hospital_gets_the_folder_and_the_address_of_the_first(init, options, change):
    Path("east.csv").touch()
    init(*options, "--hospital", "north", "--hospital", "east=east.csv", "--output", "expected")
    init(*options, "--hospital", "north", "--hospital", "south")
    change()
    run("add-hospital", "east=east.csv")
    added, expected = files(Path("study/east")), files(Path("expected/east"))
    assert (added.keys(), added["agent.toml"]) == (expected.keys(), expected["agent.toml"])
    assert added["certs/ca.crt"] == Path("study/certs/ca.crt").read_bytes()

    run("certs", "request", "--hospital", "west", "--output", "west")
    printed = run("certs", "sign", "west/west.csr", "--hospital", "west", "--ca-dir", "study/certs")
    assert yaml.safe_load(Path("study/certs/west.yaml").read_text())["aggregator"] == "merge.example.org:9443"
    assert "guessed" not in printed


@pytest.mark.parametrize("options", [(), ("--trial",)], ids=["real", "trial"])
def test_external_hospital_does_not_train_and_is_not_waited_for(init, options):
    init(*options, "--hospital", "north", "--hospital", "south")
    assert "expectedMembers" not in run("add-hospital", "east", "--external")
    assert tomllib.loads(Path("study/east/agent.toml").read_text())["training"] == {"enabled": False}


@pytest.mark.parametrize(
    "arguments", [["north"], ["certs"], ["aggregator"], ["../east"], ["east=missing.csv"], ["east", "--kit", "."]]
)
def test_wrong_later_hospital_changes_nothing(init, arguments):
    init("--trial", "--hospital", "north", "--hospital", "south")
    before = files(Path())
    with pytest.raises(DataVectorError):
        run("add-hospital", *arguments)
    assert files(Path()) == before


@pytest.mark.parametrize("content", ["", "[]", '{"format": "datavector-kit/1"}', '{"format": "datavector-kit/2"}'])
def test_unreadable_record_is_named(init, content):
    init(*HOSPITALS)
    Path("study/certs/kit.json").write_text(content)
    with pytest.raises(DataVectorError, match=r"kit\.json"):
        run("add-hospital", "east")
