"""The manual's Docker commands match the agent's CLI and the settings beside them."""

import re
import shlex
import tomllib
from pathlib import PurePosixPath

from devcluster.pages import blocks, page, section
from tests.docs.documented_commands import parse_command

IMAGE = " registry.example.org/datavector-agent:"  # and a version
GUIDE = page("docs/operate-the-agent.md")
SECTION = section(GUIDE, "As a container")


def test_documented_docker_run_mounts_paths_from_settings():
    code_blocks = blocks(SECTION)
    (settings,) = (tomllib.loads(text) for language, text in code_blocks if language == "toml")
    (run,) = (line for line in docker_commands() if "--detach" in line)
    mounted = {match[1]: match[2] for match in re.finditer(r"--volume \S+?:([\w/]+)(:ro)?", run)}
    assert mounted == {
        "/config": ":ro",
        str(PurePosixPath(settings["data"]["path"]).parent): ":ro",
        settings["state"]: None,
    }
    assert run.endswith("--config /config/agent.toml")


def test_documented_container_commands_are_valid_cli_commands():
    arguments = [
        line.partition(IMAGE)[2].partition(" ")[2] or line.partition(" datavector ")[2] for line in docker_commands()
    ]
    container_commands = [line for line in arguments if line]
    assert [line.split()[0] for line in container_commands] == ["agent", "agent", "withdraw"]
    for line in container_commands:
        parse_command(line)


def docker_commands() -> list[str]:
    """Return the section's `docker` commands, each on one line."""
    code_blocks = blocks(SECTION)
    text = "".join(content for language, content in code_blocks if language == "sh").replace("\\\n", " ")
    lines = [line for line in text.splitlines() if line.startswith("docker ")]
    return [" ".join(shlex.split(line, comments=True)) for line in lines]
