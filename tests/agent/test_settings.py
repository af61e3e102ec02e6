"""Renamed settings work under both names, in every source."""

from __future__ import annotations

import pytest

from agent.settings import PLACEHOLDER_CONNECTION, PREFIX, AgentSettings
from datavector.config import load_settings
from datavector.errors import ConfigError
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS
from tests.charts.rendering import AGENT, HelmFailed, find, render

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
            {"evaluation": {"enabled": False}, "privacy": {"minClassSize": 50}, "visits": {"smallestClass": 40}},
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
    assert load(tmp_path / "agent.toml", {"data.filter": "{}"}).data.filter == {}
