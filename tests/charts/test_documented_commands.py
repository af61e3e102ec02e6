"""The helm commands in the manual use charts, values and flags that exist."""

import json
import re
import shlex
from itertools import pairwise
from pathlib import Path

import pytest
import yaml

from datavector.pki.helm_values import AgentValues
from devcluster import ROOT
from devcluster.pages import blocks, page, section, steps
from tests.charts.rendering import AGGREGATOR, CHARTS, MIN_KUBE_VERSION, environment, find, for_helm, render, run_helm

INSTALL = "docs/install-the-aggregator.md"
PAGES = [  # the trial guide runs in `make e2e-demo`
    str(path.relative_to(ROOT))
    for path in sorted([*ROOT.glob("docs/*.md"), *ROOT.glob("charts/*/README.md")])
    if "helm " in path.read_text() and path.name != "run-on-kubernetes.md"
]
RENDERING = {"install", "upgrade", "template"}

SERVICE_NAME = "aggregator-receiver.datavector.svc"


@pytest.mark.parametrize("name", PAGES)
def test_documented_helm_commands_have_valid_flags_and_render(helm: Path, name: str, tmp_path: Path):
    text = for_helm(helm, page(name))
    for file, content in (*steps(page(INSTALL)), *steps(text)):  # aggregator.yaml is made there
        if file:
            (tmp_path / file).write_text(content)
    write_hospital_values(tmp_path)
    backup_values = dict(blocks(section(page("docs/backup-and-restore.md"), "Backup in Kubernetes")))["yaml"]
    with (tmp_path / "aggregator.yaml").open("a") as values_file:
        values_file.write(backup_values)
    for line in commands(text, "helm"):
        command, *words = shlex.split(line.partition(" | ")[0], comments=True)
        subcommand = words[:1] if command == "get" else []
        known_flags = set(re.findall(r"--[a-z-]+", run_helm(helm, command, *subcommand, "--help")))
        flags = {word.partition("=")[0] for word in words if word.startswith("--")}
        assert flags <= known_flags, f"`helm {line}` has no {', '.join(sorted(flags - known_flags))}"
        charts = [word for word in words if word.startswith("charts/")]
        assert len(charts) == (command in RENDERING), line
        if charts and "--reset-then-reuse-values" not in flags:  # else what was set before is not in the line
            run_helm(
                helm,
                "template",
                "north",
                str(ROOT / charts[0]),
                f"--kube-version={MIN_KUBE_VERSION}",
                *value_flags(words, tmp_path),
            )


def test_documented_agent_upgrades_render(helm: Path, tmp_path: Path):
    write_hospital_values(tmp_path)
    text = page("docs/install-the-agent.md") + page("docs/consent-and-withdrawal.md")
    text += section(page("docs/upgrading.md"), "Agent in Kubernetes")
    (install,) = (line for line in commands(text, "helm") if line.startswith("install"))
    install_flags = value_flags(shlex.split(install), tmp_path)
    upgrades = [line for line in commands(text, "helm") if line.startswith("upgrade")]
    assert upgrades
    (tmp_path / "north-values.yaml").write_text("{}")  # `helm get values` would repeat `install_flags`
    for line in upgrades:
        upgrade_flags = value_flags(shlex.split(line), tmp_path)
        run_helm(
            helm,
            "template",
            "north",
            str(CHARTS / "agent"),
            f"--kube-version={MIN_KUBE_VERSION}",
            *install_flags,
            *upgrade_flags,
        )


def test_steps_yields_files_and_commands_of_install_section():
    text = section(page("docs/run-on-kubernetes.md", {"--wait": "--atomic"}), "Install the aggregator")
    files, lines = zip(*steps(text), strict=True)
    assert files == ("", "", "", "", "", "aggregator.yaml", "", "")
    assert lines[0] == f"datavector certs init --server-name {SERVICE_NAME}"
    assert "--atomic" in lines[6]

    production = page(INSTALL)
    assert f"datavector certs init --server-name merge.example.org --server-name {SERVICE_NAME}\n" in production
    assert [name for name, _ in steps(production) if name] == ["aggregator.yaml"]
    assert not any(line.startswith("docker") for _, line in steps(production)), "images are built beforehand"


def test_documented_certificate_and_gateway_match_receiver_service(helm: Path):
    objects = render(helm, "aggregator", AGGREGATOR, "--namespace=datavector", release="aggregator")
    names = json.loads(environment(find(objects, "Pod"))["CHECK"])["exchange"]["names"]
    assert names[0] == SERVICE_NAME

    service = find(objects, "Service", "aggregator-receiver")
    port = service["spec"]["ports"][0]
    assert port["appProtocol"] == "tls"
    routes = list(yaml.safe_load_all(page("examples/gateway.yaml")))
    (backend,) = find(routes, "TLSRoute")["spec"]["rules"][0]["backendRefs"]
    assert (backend["name"], backend["port"]) == (service["metadata"]["name"], port["port"])


def test_section_ends_at_next_heading_of_same_level_and_ignores_code_comments():
    text = "# One\na\n```sh\n# Two\n```\n## Below\nb\n# Two\nc\n"
    assert section(text, "One") == "\na\n```sh\n# Two\n```\n## Below\nb\n"
    assert section(text, "Two") == "\nc\n"
    assert section(text, "Below") == "\nb\n"


# --- Helpers


def write_hospital_values(folder: Path) -> None:
    """Write the file that a hospital gets with its certificate, and its backup of the installed values."""
    (folder / "certs").mkdir()
    agent_values = AgentValues("north", "merge.example.org:8443", "registry.example.org/datavector-agent", "brain-mri")
    (folder / "certs/north.yaml").write_text(agent_values.as_yaml())
    (folder / "north-values.yaml").write_text(agent_values.as_yaml() + "data: {hostPath: /srv/export}\n")


def commands(text: str, program: str) -> list[str]:
    """The lines of a page's blocks and code spans that run a program, without its name."""
    in_blocks = "\n".join(re.findall(r"^```\w*\n(.*?)^```", text, re.DOTALL | re.MULTILINE)).replace("\\\n", " ")
    lines = [line.removeprefix("$ ") for line in in_blocks.splitlines()]
    lines += re.findall(r"`([^`\n]+)`", re.sub(r"^```.*?^```", "", text, flags=re.DOTALL | re.MULTILINE))
    matching = {
        line for line in lines if re.match(rf"{program} [a-z]+ .*[\w/]", line) and not re.search(r"<\w+>", line)
    }
    return [line.removeprefix(f"{program} ") for line in sorted(matching)]


def value_flags(words: list[str], folder: Path) -> list[str]:
    """The flags of a command that set values."""
    flags: list[str] = []
    for flag, value in pairwise(words):
        if flag == "--set":
            flags += [flag, value]
        elif flag == "--values":
            flags += [flag, str(folder / value)]
    return flags
