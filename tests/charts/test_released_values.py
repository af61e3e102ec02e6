"""Today's charts with the values of each promised release, alone and with the current names added."""

import json
import subprocess
import sys
from functools import cache, reduce
from operator import attrgetter

import pytest
import yaml
from kubernetes.utils import parse_quantity

from agent.settings import AgentSettings
from tests.charts.check_values import value_name
from tests.charts.rendering import (
    AGENT,
    AGGREGATOR,
    CHARTS,
    HelmFailed,
    agent_settings,
    environment,
    find,
    pod_of,
    render,
)
from tests.released.conftest import PROMISED, check_out

REQUIRED = {"agent": AGENT, "aggregator": AGGREGATOR | {"serving": {"enabled": True}}}
# By renamed setting: its default, and other values.
RENAMED = {
    "data.allow_fewer_images": (False, True),
    "data.assessed_findings": ([], ["nodule"], ["mass"]),
    "data.filter": ({}, {"consent": "yes"}, {"consent": "no"}),
    "datasheet": ("", "a.toml", "b.toml"),
    "evaluation.enabled": (True, False),
    "evaluation.max_per_day": (24, 2, 3),
    "privacy.dp_max_auroc": (1, 0.7, 0.8),
    "privacy.dp_max_queries": (4, 2, 3),
    "privacy.max_update_norm_ratio": ("10.0", 2.5, 3),
    "privacy.min_class_size": (5, 20, 30),
    "privacy.min_images_per_dimension": (8, 16, 32),
    "training.max_generation": (3, 1, 2),
    "training.max_retrains_per_day": (3, 1, 2),
    "training.retrain": (True, False),
}
UNSET_AT_THEIR_DEFAULT = {
    "data.allow_fewer_images",
    "data.filter",
    "training.max_generation",
    "training.max_retrains_per_day",
}
OLD_NAMES = AgentSettings.OLD_NAMES

for_each_release = pytest.mark.parametrize("commit", [commit[:7] for commit in PROMISED])


@cache
def released_file(commit, path):
    shown = subprocess.run(["git", "-C", CHARTS, "show", f"{commit}:{path}"], capture_output=True, text=True)
    assert not shown.returncode, f"this clone lacks {commit}: run `git fetch --unshallow`"
    return shown.stdout


def released_defaults(commit, chart):
    return yaml.safe_load(released_file(commit, f"charts/{chart}/values.yaml"))


def overlay(values, overrides):
    """Merge values as Helm merges two files."""
    if not (isinstance(values, dict) and isinstance(overrides, dict)):
        return overrides
    return values | {key: overlay(values.get(key), value) for key, value in overrides.items()}


def with_settings(values, settings):
    for setting, value in settings.items():
        keys = value_name(setting).split(".")
        values = overlay(values, reduce(lambda inner, key: {key: inner}, reversed(keys), value))
    return values


def tightest_limits(defaults):
    """Return values that set only limits, each to the release's own request."""
    if "requests" in defaults:
        return {"limits": defaults["requests"]}
    groups = {key: tightest_limits(value) for key, value in defaults.items() if isinstance(value, dict)}
    return {key: limits for key, limits in groups.items() if limits}


def assert_requests_are_within_limits(objects):
    pods = [pod["spec"] for pod in map(pod_of, objects) if pod]
    assert pods
    for pod in pods:
        for container in (*pod["containers"], *pod.get("initContainers", ())):
            resources = container["resources"]
            for name, limit in resources.get("limits", {}).items():
                request = resources.get("requests", {}).get(name, limit)
                assert parse_quantity(request) <= parse_quantity(limit), container["name"]


@for_each_release
@pytest.mark.parametrize("chart", REQUIRED)
def test_released_defaults_and_tightest_limits_render_valid_pods(helm, chart, commit):
    defaults = released_defaults(commit, chart)
    for values in (defaults, tightest_limits(defaults)):
        assert_requests_are_within_limits(render(helm, chart, overlay(values, REQUIRED[chart])))


@pytest.mark.parametrize("chart", REQUIRED)
def test_sample_values_of_every_release_render_valid_pods(helm, chart):
    samples = set()
    for commit in PROMISED:
        module = {"__file__": __file__}
        exec(released_file(commit, "tests/charts/rendering.py"), module)
        samples.update(map(json.dumps, module[f"{chart.upper()}S"].values()))
    for values in sorted(samples):
        assert_requests_are_within_limits(render(helm, chart, json.loads(values)))


@pytest.mark.parametrize(
    ("limit", "expected"), [("0.5Gi", "0.5Gi"), ("800M", "800M"), (600_000_000, 600_000_000), ("1G", "768Mi")]
)
def test_inference_server_requests_at_most_its_limit(helm, limit, expected):
    values = with_settings(REQUIRED["aggregator"], {"serving.resources.limits.memory": limit})
    pod = pod_of(find(render(helm, "aggregator", values), "Deployment", "north-serving"))
    assert pod["spec"]["containers"][0]["resources"]["requests"]["memory"] == expected


@for_each_release
def test_chosen_values_apply_under_either_name_beside_released_defaults(helm, commit):
    released = overlay(released_defaults(commit, "agent"), AGENT)
    defaults = {name: RENAMED[name][0] for name in UNSET_AT_THEIR_DEFAULT}
    chosen = {name: values[1] for name, values in RENAMED.items()}
    under_old_names = {OLD_NAMES[name]: value for name, value in chosen.items()}

    def applied(values):
        return json.dumps(attrgetter(*RENAMED)(agent_settings(render(helm, "agent", values))), default=str)

    expected = json.dumps([*(chosen | {"datasheet": "/data/a.toml"}).values()])
    for settings in (under_old_names, chosen, under_old_names | defaults, under_old_names | chosen):
        assert applied(with_settings(released, settings)) == expected


@pytest.mark.parametrize("name", [name for name, values in RENAMED.items() if len(values) > 2])
def test_two_values_are_refused_if_neither_is_the_default(helm, name):
    _, old_value, value = RENAMED[name]
    with pytest.raises(HelmFailed, match=f"{value_name(name)}.* older name {value_name(OLD_NAMES[name])}.* give both"):
        render(helm, "agent", with_settings(AGENT, {OLD_NAMES[name]: old_value, name: value}))


@pytest.mark.parametrize("name", sorted(RENAMED.keys() - UNSET_AT_THEIR_DEFAULT))
def test_explicit_default_does_not_silently_lose_to_the_old_name(helm, name):
    default, old_value, *_ = RENAMED[name]
    with pytest.raises(HelmFailed, match="give both the value that you want"):
        render(helm, "agent", with_settings(AGENT, {OLD_NAMES[name]: old_value, name: default}))


def test_filters_under_both_names_intersect(helm):
    values = with_settings(AGENT, {"data.only": {"view": "AP|PA"}, "data.filter": {"view": "ap|LL"}})
    assert agent_settings(render(helm, "agent", values)).data.filter == {"view": "AP"}


def test_old_name_does_not_loosen_a_privacy_limit_that_is_set_to_its_default(helm):
    loose = AGENT | {"visits": {"smallestClass": 2, "largestDistance": 50}}
    for limits, expected in (({}, (2, 50)), ({"minClassSize": 5, "maxUpdateNormRatio": 10}, (5, 10))):
        privacy = agent_settings(render(helm, "agent", loose | {"privacy": limits})).privacy
        assert (privacy.min_class_size, privacy.max_update_norm_ratio) == expected


def test_every_renamed_value_is_tried():
    without_chart_value = {"export_class_counts", "offline_dir"}
    assert RENAMED.keys() == OLD_NAMES.keys() - without_chart_value


@pytest.mark.parametrize("commit", ["9c8c35c", "d4256ac"], ids=["0.19.0", "0.20.0"])
def test_older_agent_starts_with_the_defaults_and_refuses_the_new_settings(helm, commit, tmp_path):
    def start(settings):
        pod = pod_of(find(render(helm, "agent", with_settings(AGENT, settings)), "Deployment"))
        local = {"DATAVECTOR_AGENT_STATE": str(tmp_path / "state"), "DATAVECTOR_AGENT_AGGREGATOR": "localhost:1"}
        local |= {f"DATAVECTOR_AGENT_TLS__{name}": str(tmp_path / "absent") for name in ("CERTIFICATE", "KEY", "CA")}
        command = [sys.executable, "-m", "datavector", "agent", "--preflight"]
        return subprocess.run(command, cwd=tmp_path, env=environment(pod) | local, capture_output=True, text=True)

    check_out(commit, tmp_path)
    assert "ok    state" in start({}).stdout
    for name in ("consent", "select"):
        refusal = start({f"data.{name}": {"consent": "yes"}})
        assert (refusal.returncode, f"unknown setting {name!r}" in refusal.stderr) == (2, True)
