"""An agent's settings from several sources: tables add up, and unknown names stop only the use of images."""

import json
import re
from itertools import permutations
from pathlib import Path

import pytest

from agent.settings import PLACEHOLDER_CONNECTION, PREFIX, AgentSettings
from datavector.commands.groups import parse_settings
from datavector.config import load_settings, read_state_path
from datavector.errors import ConfigError, UnknownSetting
from tests.charts.rendering import AGENT, HelmFailed, agent_settings, render


def load(file=None, flags=None, environment=None) -> AgentSettings:
    flags = PLACEHOLDER_CONNECTION | {"data.path": "."} | (flags or {})
    return load_settings(AgentSettings, file, flags, prefix=PREFIX, environment=environment or {})


@pytest.mark.parametrize(
    "name", ["visits.guarantee", "data.only", "data.consnet", "training.workers", "tasks.evaluate"]
)
def test_unknown_setting_points_to_the_upgrade_table_in_every_source(tmp_path, name):
    (tmp_path / "agent.toml").write_text(f'{name} = "1"')
    variable = PREFIX + name.upper().replace(".", "__")
    for source in ({"file": tmp_path / "agent.toml"}, {"flags": {name: "1"}}, {"environment": {variable: "1"}}):
        with pytest.raises(UnknownSetting, match=r"upgrade table of CHANGELOG\.md") as raised:
            load(**source)
        assert name.partition(".")[0] in raised.value.message
        assert "remove" not in raised.value.remedy


@pytest.mark.parametrize(
    "variable", ["DATAVECTOR_ARCHIVE_TLS__CA", "DATAVECTOR_AGNET_DATA__CONSENT", "DATAVECTOR_PORT"]
)
def test_variable_that_no_program_reads_is_unknown(variable):
    with pytest.raises(UnknownSetting, match=f"{variable}.*upgrade table"):
        load(environment={variable: "1"})


def test_all_unknown_settings_are_named_at_once():
    with pytest.raises(UnknownSetting, match=r"DATAVECTOR_FOO.*'data\.only'.*'visits'"):
        load(flags={"data.only": "{}", "visits.a_day": "1"}, environment={"DATAVECTOR_FOO": "1"})


@pytest.mark.parametrize("state", ["state", "~/state", "/state"])
def test_server_looks_for_rejections_in_the_agents_state_folder(tmp_path, state):
    (tmp_path / "agent.toml").write_text(f'state = "{state}"')
    assert read_state_path(tmp_path / "agent.toml") == load(tmp_path / "agent.toml").state


def test_other_programs_variables_and_service_links_are_no_settings():
    environment = {
        "DATAVECTOR_CA": "ca.crt",
        "DATAVECTOR_PACS_LISTEN": "a:1",
        "DATAVECTOR_SERVING_SERVICE_HOST": "10.0.0.1",
        "DATAVECTOR_AGENT_SERVING_SERVICE_PORT_HTTP": "8000",
        "DATAVECTOR_AGENT_SERVING_PORT_8000_TCP_ADDR": "10.0.0.1",
        "DATAVECTOR_AGENT_METRICS_PORT": "tcp://10.0.0.1:9090",
    }
    assert load(environment=environment) == load()


def test_every_variable_in_the_source_is_known():
    sources = [path.read_text() for path in Path(__file__).parents[2].glob("[ad]*/**/*.py")]
    variables = set(re.findall(r'"(DATAVECTOR_[A-Z_]*[A-Z])"', " ".join(sources)))
    assert "DATAVECTOR_CA" in variables
    load(environment={name: "1" for name in variables if not name.startswith(PREFIX)})


def test_unknown_setting_keeps_the_data_closed():
    settings = AgentSettings.load(None, PLACEHOLDER_CONNECTION | {"data.path": ".", "data.only.consent": "yes"})
    with pytest.raises(UnknownSetting, match=r"data\.only"):
        settings.model_copy().require_data()


def test_each_source_adds_its_entry_to_a_table(tmp_path):
    (tmp_path / "agent.toml").write_text('data.select = {consent = "yes"}')
    flags = {"data.select.view": "frontal", "data.select.age": "adult"}
    expected = {"consent": "yes", "view": "frontal", "age": "adult"}
    assert load(tmp_path / "agent.toml", flags).data.select == expected
    assert load(None, flags, {f"{PREFIX}DATA__SELECT": '{"consent": "yes"}'}).data.select == expected
    assert load(tmp_path / "agent.toml", {"data.select": "{}"}).data.select == {"consent": "yes"}


def test_json_replaces_a_table_that_is_no_filter(tmp_path):
    (tmp_path / "agent.toml").write_text('data.labels = {MEL = "melanoma"}')
    assert load(tmp_path / "agent.toml", {"data.labels": '{"NV": "nevus"}'}).data.labels == {"NV": "nevus"}


def load_filters(folder, *entries):
    """Load a filter whose entries are each (source, setting, column, value)."""
    lines = []
    environment = {}
    assignments = []
    for source, setting, column, value in entries:
        table = json.dumps({column: value})
        if source == "file":
            lines.append(f'data.{setting}.{column} = "{value}"')
        elif source == "environment":
            environment[f"{PREFIX}DATA__{setting.upper()}"] = table
        else:
            assignments.append(f"data.{setting}={table}" if source == "table" else f"data.{setting}.{column}={value}")
    (folder / "agent.toml").write_text("\n".join(lines))
    return load(folder / "agent.toml", parse_settings(assignments), environment).data.select


def test_filters_of_any_two_sources_are_combined_and_must_agree(tmp_path):
    flags = [("table", "select"), ("entry", "select")]
    places = [("file", "select"), ("environment", "select"), *flags]
    for first, second in (*permutations(places, 2), *zip(flags, flags, strict=True)):
        consent = (*first, "consent", "yes")
        assert load_filters(tmp_path, consent, (*second, "view", "PA")) == {"consent": "yes", "view": "PA"}
        assert load_filters(tmp_path, consent, (*second, "consent", "yes")) == {"consent": "yes"}
        for column in ("consent", "Consent"):
            with pytest.raises(ConfigError, match="is both") as raised:
                load_filters(tmp_path, consent, (*second, column, "no"))
            assert "remove" not in raised.value.remedy


@pytest.mark.parametrize(("flag", "expected"), [("AP", "AP"), ("ap|LL", "AP"), ("PA|AP|LL", "AP|PA")])
def test_filters_on_one_column_intersect(tmp_path, flag, expected):
    filters = load_filters(tmp_path, ("file", "select", "view", "AP|PA"), ("entry", "select", "View", flag))
    assert filters == {"view": expected}


def test_empty_filter_warns_that_it_clears_nothing(tmp_path, capsys):
    (tmp_path / "agent.toml").write_text('data.select = {consent = "yes"}')
    load(tmp_path / "agent.toml", {"data.select": "{}"})
    assert capsys.readouterr().err.count("clears nothing") == 1


@pytest.mark.parametrize("text", ["consent=yes", '["consent"]', "null"])
def test_filter_that_is_no_table_is_refused(text):
    with pytest.raises(ConfigError, match="is not a table"):
        load(flags={"data.select": text, "data.select.view": "PA"})


@pytest.mark.parametrize("name", ["consent", "select"])
def test_no_source_widens_consent_or_a_selection(tmp_path, name):
    (tmp_path / "agent.toml").write_text(f'data.{name} = {{research = "yes|1", withdrawn = "|no"}}')
    flags = parse_settings([f"data.{name}={{}}", f"data.{name}.withdrawn=", f"data.{name}.adult=1"])
    variables = {f"{PREFIX}DATA__{name.upper()}": '{"Research": "yes|no"}'}
    data = load(tmp_path / "agent.toml", flags, variables).data
    assert getattr(data, name) == {"research": "yes", "withdrawn": "", "adult": "1"}
    for wrong in ({f"data.{name}.research": "no"}, {f"data.{name}": "yes"}):
        with pytest.raises(ConfigError):
            load(tmp_path / "agent.toml", wrong)


@pytest.mark.parametrize("name", ["consent", "select"])
def test_chart_lets_no_variable_replace_consent_or_a_selection(helm, name):
    table = {"Research use": "yes", "withdrawn": ""}
    values = AGENT | {"data": AGENT["data"] | {name: table}}
    assert getattr(agent_settings(render(helm, "agent", values)).data, name) == table
    with pytest.raises(HelmFailed, match="would replace"):
        render(helm, "agent", values | {"extraEnv": [{"name": f"{PREFIX}DATA__{name.upper()}", "value": "{}"}]})


def test_chart_passes_the_manifests_encoding(helm):
    values = {**AGENT, "data": {**AGENT["data"], "encoding": "cp1252"}}
    assert agent_settings(render(helm, "agent", values)).data.encoding == "cp1252"
