"""Renamed settings work under both names, in every source."""

from __future__ import annotations

import json
from itertools import permutations, product

import pytest

from agent.settings import PLACEHOLDER_CONNECTION, PREFIX, AgentSettings
from datavector.commands.groups import parse_settings
from datavector.config import load_settings
from datavector.errors import ConfigError
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS
from tests.charts.rendering import AGENT, HelmFailed, agent_settings, find, render

ALIASES = [
    ("visits.guarantee", "privacy.dp_max_auroc", "0.7", "1"),
    ("visits.enabled", "evaluation.enabled", "false", "true"),
    ("about", "datasheet", "/a", "/b"),
    ("data.fewer", "data.allow_fewer_images", "true", "false"),
    ("training.most_again", "training.max_generation", "5", "3"),
    ("training.most_again", "training.max_retrains_per_day", "5", "3"),
    ("post", "offline_dir", "/media/a", "/media/b"),
]


def load(file=None, flags=None, environment=None) -> AgentSettings:
    flags = PLACEHOLDER_CONNECTION | {"data.path": "."} | (flags or {})
    return load_settings(AgentSettings, file, flags, prefix=PREFIX, environment=environment or {})


@pytest.mark.parametrize(("old", "new", "value", "other"), ALIASES)
def test_setting_aliases_work_in_every_source_and_must_agree(tmp_path, old, new, value, other):
    file = tmp_path / "agent.toml"
    for name in (old, new):
        file.write_text(f'{name} = "{value}"')
        variable = PREFIX + name.upper().replace(".", "__")
        for settings in (load(file), load(flags={name: value}), load(environment={variable: value})):
            for attribute in new.split("."):
                settings = getattr(settings, attribute)
            assert str(settings).lower() == value
    load(file, {old: value})
    with pytest.raises(ConfigError, match=f"{new} .* {old} "):
        load(file, {old: other})


def test_old_and_current_names_give_equal_settings(tmp_path):
    """So a rename starts no retraining."""
    values = {"data.filter": '{"a": "b"}', "data.assessed_findings": '["a"]', "privacy.dp_max_auroc": "0.7"}
    values |= dict.fromkeys(("evaluation.enabled", "training.retrain", "export_class_counts"), "0")
    current = {new: values.get(new, "1") for new in AgentSettings.OLD_NAMES}
    old = {AgentSettings.OLD_NAMES[new]: value for new, value in current.items()}
    assert load(flags=old) == load(flags=current) == load(flags=old | current) != load()


def test_misspelt_guard_under_an_old_table_is_refused():
    with pytest.raises(ConfigError, match="unknown setting 'guarante'"):
        load(flags={"visits.guarante": "0.7"})


@pytest.mark.parametrize(
    ("values", "enabled", "size"),
    [
        ({}, "true", str(MIN_CLASS_PATIENTS)),
        ({"visits": {"enabled": False, "smallestClass": 40}}, "false", "40"),
        (
            {"evaluation": {"enabled": False}, "privacy": {"minClassSize": 50}, "visits": {"smallestClass": 5}},
            "false",
            "50",
        ),
    ],
)
def test_chart_passes_renamed_values_in_variables_that_older_images_know(helm, values, enabled, size):
    (container,) = find(render(helm, "agent", AGENT | values), "Deployment")["spec"]["template"]["spec"]["containers"]
    environment = {variable["name"].removeprefix(PREFIX): variable["value"] for variable in container["env"]}
    assert (environment["VISITS__ENABLED"], environment["VISITS__SMALLEST_CLASS"]) == (enabled, size)
    assert environment.keys().isdisjoint(name.upper().replace(".", "__") for name in AgentSettings.OLD_NAMES)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, {}),
        ({"training": {"mostAgain": 0}}, {"TRAINING__MOST_AGAIN": "0"}),
        ({"training": {"maxGeneration": 5, "maxRetrainsPerDay": 5}}, {"TRAINING__MOST_AGAIN": "5"}),
        ({"training": {"maxGeneration": 5}}, {"TRAINING__MAX_GENERATION": "5", "TRAINING__MAX_RETRAINS_PER_DAY": "3"}),
        ({"data": AGENT["data"] | {"fewer": True}}, {"DATA__FEWER": "true"}),
        ({"data": AGENT["data"] | {"allowFewerImages": True}}, {"DATA__FEWER": "true"}),
        ({"logLevel": "debug", "logFormat": "json"}, {"LOG_LEVEL": "debug", "LOG_FORMAT": "json"}),
    ],
)
def test_chart_uses_new_setting_names_only_if_old_ones_cannot_express_values(helm, values, expected):
    (container,) = find(render(helm, "agent", AGENT | values), "Deployment")["spec"]["template"]["spec"]["containers"]
    environment = {variable["name"].removeprefix(PREFIX): variable["value"] for variable in container["env"]}
    markers = ("FEWER", "MOST_AGAIN", "TRAINING__MAX_", "LOG_")
    assert {name: value for name, value in environment.items() if any(mark in name for mark in markers)} == expected


def test_chart_rejects_conflicting_aliases(helm):
    with pytest.raises(HelmFailed, match=r"training\.maxGeneration is 5, but its older name training\.mostAgain is 2"):
        render(helm, "agent", AGENT | {"training": {"maxGeneration": 5, "mostAgain": 2}})


def test_each_source_adds_its_entry_to_a_table(tmp_path):
    (tmp_path / "agent.toml").write_text('data.filter = {consent = "yes"}')
    flags = {"data.filter.view": "frontal", "data.filter.age": "adult"}
    expected = {"consent": "yes", "view": "frontal", "age": "adult"}
    assert load(tmp_path / "agent.toml", flags).data.filter == expected
    assert load(None, flags, {f"{PREFIX}DATA__FILTER": '{"consent": "yes"}'}).data.filter == expected
    assert load(tmp_path / "agent.toml", {"data.filter": "{}"}).data.filter == {"consent": "yes"}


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
    return load(folder / "agent.toml", parse_settings(assignments), environment).data.filter


def test_filters_of_any_two_sources_are_combined_and_must_agree(tmp_path):
    flags = [*product(("table", "entry"), ("filter", "only"))]
    places = [*product(("file", "environment"), ("filter", "only")), *flags]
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
    for name in ("filter", "only"):
        filters = load_filters(tmp_path, ("file", name, "view", "AP|PA"), ("entry", "filter", "View", flag))
        assert filters == {"view": expected}


def test_empty_filter_warns_that_it_clears_nothing(tmp_path, capsys):
    (tmp_path / "agent.toml").write_text('data.filter = {consent = "yes"}')
    load(tmp_path / "agent.toml", {"data.filter": "{}"})
    assert capsys.readouterr().err.count("clears nothing") == 1


@pytest.mark.parametrize("text", ["consent=yes", '["consent"]', "null"])
def test_filter_that_is_no_table_is_refused(text):
    with pytest.raises(ConfigError, match="is not a table"):
        load(flags={"data.filter": text, "data.filter.view": "PA"})


def test_wrong_value_is_reported_under_both_names():
    with pytest.raises(ConfigError, match=r"export_class_counts .*\(old name: export_frequencies\)"):
        load(flags={"export_frequencies": "maybe"})


@pytest.mark.parametrize(
    ("data", "variables"),
    [
        ({"only": {"consent": "yes"}, "filter": {"view": "PA"}}, {}),
        ({"only": {"consent": "yes", "view": "PA"}, "filter": {}}, {}),
        ({"only": {"consent": "yes"}, "filter": {"consent": "yes", "view": "PA"}}, {}),
        ({"only": {"consent": "yes"}}, {"DATA__FILTER": '{"view": "PA"}'}),
        ({"filter": {"consent": "yes"}}, {"DATA__ONLY": '{"view": "PA"}'}),
    ],
)
def test_chart_combines_filters(helm, data, variables):
    extra = [{"name": PREFIX + name, "value": value} for name, value in variables.items()]
    settings = agent_settings(render(helm, "agent", AGENT | {"data": AGENT["data"] | data, "extraEnv": extra}))
    assert settings.data.filter == {"consent": "yes", "view": "PA"}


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
