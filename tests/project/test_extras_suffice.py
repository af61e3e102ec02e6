"""Each command's modules can be imported with nothing but the extra that the manual names for it."""

import ast
import inspect
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from importlib.metadata import distributions, packages_distributions

import pytest
from packaging.utils import canonicalize_name

from datavector.commands.missing_extras import _required_extras
from tests.docs.documented_commands import CLI
from tests.project.test_gpu_extra import PROJECT, applicable


def imports_of(command, words: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield each subcommand's words with each module that its function always imports."""
    if command.callback:
        (function,) = ast.parse(inspect.getsource(command.callback)).body
        yield from ((words, statement.module) for statement in function.body if isinstance(statement, ast.ImportFrom))
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from imports_of(subcommand, (*words, name))


def modules_by_extra() -> dict[str, set[str]]:
    modules = defaultdict(set)
    for words, module in imports_of(CLI):
        modules["".join(_required_extras(words, set()))].add(module)
    # What the flags `--config`, `--pacs` and `--dicom` add.
    modules["serve"] |= {module for words, module in imports_of(CLI) if words == ("release", "fetch")}
    modules["pacs"] |= {"datavector.apps.pacs.listener", "datavector.apps.pacs.file_export"}
    return modules


def packages_of(project_extra: str) -> set[str]:
    """Return the names of the packages that pip installs with an extra, or with "" for none."""
    pending = {("datavector", ""), ("datavector", project_extra)}
    visited = set()
    while pending := pending - visited:
        name, extra = pending.pop()
        visited.add((name, extra))
        if name == "datavector":
            lines = PROJECT["optional-dependencies"][extra] if extra else PROJECT["dependencies"]
        else:
            lines = [line for package in distributions(name=name) for line in package.requires or ()]
        for requirement in applicable(lines, [extra]):
            pending |= {(canonicalize_name(requirement.name), wanted) for wanted in ("", *requirement.extras)}
    return {name for name, _ in visited}


@pytest.fixture(scope="module")
def packages_by_module():
    return {module: set(map(canonicalize_name, names)) for module, names in packages_distributions().items()}


@pytest.mark.parametrize("extra", sorted(modules_by_extra()))
def test_commands_import_only_what_their_extra_installs(extra, packages_by_module):
    installed = packages_of(extra)
    absent = [module for module, packages in packages_by_module.items() if installed.isdisjoint(packages)]
    assert "pytest" in absent
    modules = ", ".join(sorted(modules_by_extra()[extra]))
    script = f"import sys; sys.modules.update(dict.fromkeys({absent})); import {modules}"
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
