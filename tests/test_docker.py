"""A hospital without Kubernetes: what docs/hospital.md types for Docker fits the agent and the settings beside it."""

from __future__ import annotations

import re
import shlex
import tomllib

from tests.e2e.pages import blocks, page, section
from tests.test_docs import demand

IMAGE = " registry.example.org/datavector-agent:"  # and a version


def test_the_docker_run_of_the_page_mounts_what_its_settings_name():
    shown = blocks(section(page("docs/hospital.md"), "Docker"))
    (settings,) = (tomllib.loads(text) for language, text in shown if language == "toml")
    (run,) = (line for line in commands() if "--detach" in line)
    mounted = {found[1]: found[2] for found in re.finditer(r"--volume \S+?:([\w/]+)(:ro)?", run)}
    assert mounted == {"/config": ":ro", settings["data"]["path"]: ":ro", settings["state"]: None}
    assert run.endswith("--config /config/agent.toml")


def test_what_runs_in_the_container_are_commands_of_the_agent():
    typed = [line.partition(IMAGE)[2].partition(" ")[2] or line.partition(" datavector ")[2] for line in commands()]
    inside = [line for line in typed if line]
    assert [line.split()[0] for line in inside] == ["agent", "agent", "withdraw", "certs"]
    for line in inside:
        demand(line)


def commands() -> list[str]:
    """The section's commands of Docker, each on one line."""
    shown = blocks(section(page("docs/hospital.md"), "Docker"))
    text = "".join(content for language, content in shown if language == "sh").replace("\\\n", " ")
    lines = [" ".join(shlex.split(line, comments=True)) for line in text.splitlines()]
    return [line for line in lines if line.startswith("docker ")]
