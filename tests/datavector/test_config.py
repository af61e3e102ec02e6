"""Settings from a file, the environment and flags."""

from pathlib import Path

import pytest
from pydantic import Field

from agent.settings import PREFIX, AgentSettings
from aggregator.settings import AggregatorSettings
from datavector.config import Section, load_settings
from datavector.data import ManifestOptions
from datavector.errors import ConfigError


class Engine(Section):
    power: int = Field(default=1, ge=0)
    manual: Path | None = None


class Car(Section):
    name: str
    engine: Engine = Engine()
    spare: Engine | None = None
    papers: Path = Path("papers")


@pytest.fixture
def load(tmp_path: Path):
    def from_sources(text: str | None = None, environment: dict[str, str] | None = None, **flags: object) -> Car:
        file = None
        if text is not None:
            file = tmp_path / "car.toml"
            file.write_text(text)
        dotted_flags = {name.replace("__", "."): value for name, value in flags.items()}
        return load_settings(Car, file, dotted_flags, prefix="CAR_", environment=environment or {})

    return from_sources


def test_flags_override_environment_and_environment_overrides_file(load):
    text = 'name = "file"\n[engine]\npower = 2\n'
    assert (load(text).name, load(text).engine.power) == ("file", 2)
    environment = {"CAR_NAME": "env", "CAR_ENGINE__POWER": "3", "OTHER": "x"}
    assert load(text, environment) == Car(name="env", engine=Engine(power=3))
    assert load(text, environment, name="flag", engine__power=4) == Car(name="flag", engine=Engine(power=4))


def test_file_and_environment_settings_merge_within_a_section(load):
    car = load('name = "a"\n[engine]\npower = 2\n', {"CAR_ENGINE__MANUAL": "m"})
    assert car.engine == Engine(power=2, manual=Path("m"))


def test_file_and_environment_settings_merge_within_an_optional_section(load):
    assert load('name = "a"').spare is None
    car = load('name = "a"\n[spare]\npower = 2\n', {"CAR_SPARE__MANUAL": "m"})
    assert car.spare == Engine(power=2, manual=Path("m"))


def test_relative_paths_resolve_against_the_config_file(load, tmp_path):
    text = 'name = "a"\npapers = "p"\n[engine]\nmanual = "m"\n[spare]\nmanual = "/abs"\n'
    car = load(text)
    assert (car.papers, car.engine.manual, car.spare.manual) == (tmp_path / "p", tmp_path / "m", Path("/abs"))
    assert load(text.replace("/abs", "s")).spare.manual == tmp_path / "s"
    assert load(text, {"CAR_PAPERS": "here"}).papers == Path("here"), "paths from the environment are not resolved"


@pytest.mark.parametrize(
    ("text", "environment", "flags", "expected_message"),
    [
        ('nmae = "a"', {}, {}, "car.toml: unknown setting 'nmae'; did you mean 'name'?"),
        ('name = "a"\n[engine]\npwr = 1', {}, {}, "unknown setting 'engine.pwr'; did you mean 'power'?"),
        ('name = "a"\n[spare]\npwr = 1', {}, {}, "unknown setting 'spare.pwr'; did you mean 'power'?"),
        (None, {"CAR_NAMES": "a"}, {}, "environment variable CAR_NAMES: unknown setting 'names'; did you mean 'name'?"),
        (None, {"CAR_ENGINE__POWR": "1"}, {}, "environment variable CAR_ENGINE__POWR: unknown setting 'engine.powr'"),
        (
            None,
            {},
            {"colour": "red"},
            "--set colour: unknown setting 'colour'; an earlier version's name has its replacement in the upgrade "
            "table of CHANGELOG.md; the valid settings are name, engine,",
        ),
        ('name = "a"\n[engine]\npower = "x"', {}, {}, "engine.power: input should be a valid integer"),
        ('name = "a"', {"CAR_ENGINE__POWER": "-1"}, {}, "engine.power: input should be greater than or equal to 0"),
        ("", {}, {}, "name: field required"),
        ("name = 3", {}, {}, "name: input should be a valid string"),
        ('name = "a"\nengine = 3', {}, {}, "'engine' is a group of settings; name one: engine.power, engine.manual"),
        ('name = "a"', {"CAR_ENGINE": "3"}, {}, "environment variable CAR_ENGINE: 'engine' is a group of settings"),
        ("name = ", {}, {}, "car.toml cannot be read"),
    ],
)
def test_invalid_setting_raises_descriptive_config_error_with_exit_code_2(
    load, text, environment, flags, expected_message
):
    with pytest.raises(ConfigError) as caught:
        load(text, environment, **flags)
    assert expected_message in str(caught.value)
    assert caught.value.exit_code == 2


def test_unreadable_config_file_raises_config_error(tmp_path):
    for file in (tmp_path / "absent.toml", tmp_path):
        with pytest.raises(ConfigError, match=f"{file} cannot be read"):
            load_settings(Car, file, {}, prefix="CAR_", environment={})
    (tmp_path / "binary.toml").write_bytes(b"\0\1")
    with pytest.raises(ConfigError, match="cannot be read"):
        load_settings(Car, tmp_path / "binary.toml", {}, prefix="CAR_", environment={})


def test_kubernetes_service_link_variables_are_ignored(load):
    service_links = {
        "CAR_SERVICE_HOST": "10.0.0.1", "CAR_SERVICE_PORT": "8443", "CAR_SERVICE_PORT_GRPC": "8443",
        "CAR_PORT": "tcp://10.0.0.1:8443", "CAR_PORT_8443_TCP": "tcp://10.0.0.1:8443", "CAR_PORT_8443_TCP_ADDR": "x",
    }  # fmt: skip
    assert load('name = "a"', service_links).name == "a"


def test_settings_are_immutable(load):
    with pytest.raises(ValueError, match="frozen"):
        load('name = "a"').name = "b"


# --- Agent and aggregator settings

TLS_TOML = '[tls]\ncertificate = "c.crt"\nkey = "c.key"\nca = "ca.crt"\n'
BAD_ADDRESS_MESSAGE = "aggregator has a wrong form; expected: The aggregator's host:port, such as merge"
AGENT_TOML = f'hospital = "north"\naggregator = "a:8443"\n{TLS_TOML}'


def test_agent_settings_resolve_paths_and_combine_all_sources(tmp_path):
    file = tmp_path / "agent.toml"
    file.write_text(f'{AGENT_TOML}[data]\npath = "images"\n')
    environment = {f"{PREFIX}DATA__VALIDATION": "0.3", f"{PREFIX}TRAINING__EPOCHS": "2"}
    settings = load_settings(AgentSettings, file, {"training.seed": 5}, prefix=PREFIX, environment=environment)
    assert (settings.data.path, settings.data.validation) == (tmp_path / "images", 0.3)
    assert settings.tls.ca == tmp_path / "ca.crt"
    assert (settings.training.epochs, settings.training.seed) == (2, 5)


def test_agent_config_maps_manifest_columns_and_labels(tmp_path):
    file = tmp_path / "agent.toml"
    data = 'path = "a.csv"\nroot = "images"\ncolumns = {label = "dx"}\n[data.labels]\n1 = "melanoma"\n"no 1" = ""\n'
    file.write_text(f"{AGENT_TOML}[data]\n{data}")
    settings = load_settings(AgentSettings, file, {}, prefix=PREFIX, environment={})
    labels = {"1": "melanoma", "no 1": ""}
    assert settings.data.manifest_options(("melanoma",)) == ManifestOptions(
        {"label": "dx"}, labels, tmp_path / "images", ("melanoma",)
    )
    with pytest.raises(ConfigError, match=r"data\.labels: input should be a valid dictionary"):
        load_settings(AgentSettings, file, {}, prefix=PREFIX, environment={f"{PREFIX}DATA__LABELS": "1=melanoma"})


@pytest.mark.parametrize(
    "address",
    ["a:1", "merge.example.org:8443", "my_host-1:65535", "10.0.0.7:60000", "[::1]:8443", "[::ffff:10.0.0.7]:1"],
)
def test_aggregator_address_accepts_hostname_or_ip_with_port(tmp_path, address):
    file = tmp_path / "agent.toml"
    file.write_text(AGENT_TOML.replace("a:8443", address))
    assert load_settings(AgentSettings, file, {}, prefix=PREFIX, environment={}).aggregator == address


@pytest.mark.parametrize(
    ("old", "new", "expected_message"),
    [
        ('"north"', '"North"', "hospital has a wrong form; expected: This hospital's name, in lower-case letters"),
        ("a:8443", "https://a:8443", BAD_ADDRESS_MESSAGE),
        ("a:8443", "a..b:8443", BAD_ADDRESS_MESSAGE),
        ("a:8443", f"{'a' * 64}.example:8443", BAD_ADDRESS_MESSAGE),
        ("a:8443", "bücher.example:8443", BAD_ADDRESS_MESSAGE),
        ("a:8443", "a:65536", BAD_ADDRESS_MESSAGE),
        ("[tls]", "[tsl]", "did you mean 'tls'?"),
        ("[tls]", "epochs = 3\n[tls]", "unknown setting 'epochs'; did you mean 'training.epochs'?"),
        ("ca = ", "[training]\nlearning_rate = 0.1\n#", "training.learning_rate: input should be less than or equal"),
    ],
)
def test_invalid_agent_config_raises_descriptive_error(tmp_path, old, new, expected_message):
    file = tmp_path / "agent.toml"
    file.write_text(AGENT_TOML.replace(old, new))
    with pytest.raises(ConfigError) as caught:
        load_settings(AgentSettings, file, {}, prefix=PREFIX, environment={})
    assert expected_message in str(caught.value)


def test_aggregator_config_loads_store_limits_and_default_trust_domain(tmp_path):
    file = tmp_path / "aggregator.toml"
    file.write_text(f'unsigned = true\nstore = "s"\npolicy = "p.yaml"\n{TLS_TOML}[limits]\nidle_timeout_seconds = 3\n')
    settings = load_settings(AggregatorSettings, file, {}, prefix="X_", environment={})
    assert (settings.store, settings.limits.idle_timeout_seconds) == (tmp_path / "s", 3)
    assert settings.tls.trust_domain == "datavector.local"


def test_setting_errors_name_environment_variables_when_there_is_no_config_file(load):
    with pytest.raises(
        ConfigError, match=r"name \(CAR_NAME\): field required; engine\.power \(CAR_ENGINE__POWER\): input"
    ):
        load(None, {"CAR_ENGINE__POWER": "-1"})
    with pytest.raises(ConfigError, match=r"wrong: name: field required; set them in "):
        load("")


@pytest.mark.parametrize(
    ("sources", "setting"),
    [
        ({"text": 'name = "x"\npapers = ""'}, "papers"),
        ({"text": 'name = "x"\n[engine]\nmanual = ""'}, "engine.manual"),
        ({"name": "x", "environment": {"CAR_PAPERS": ""}}, "papers"),
        ({"text": 'name = "x\u00a0"'}, "name"),
        ({"name": "x", "papers": "\u202aimages"}, "papers"),  # as copied from a file's properties in Windows
        ({"name": "x", "environment": {"CAR_PAPERS": "images\r"}}, "papers"),
    ],
)
def test_empty_path_or_invisible_character_in_setting_warns(load, capsys, sources, setting: str):
    load(**sources)
    assert f"warning: {setting!r}" in capsys.readouterr().err


def test_ordinary_setting_values_do_not_warn(load, capsys):
    load('name = ""\npapers = "."\n[engine]\nmanual = "My Manuals/Größe"')
    assert capsys.readouterr().err == ""
