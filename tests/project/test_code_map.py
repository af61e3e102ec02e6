"""A newcomer finds the code of each step in docs/development.md, and a module's tests by its path or its header."""

import ast
import pkgutil
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
MODULES = [
    path.relative_to(ROOT)
    for package in ("agent", "aggregator", "datavector", "datavector_trials")
    for path in sorted((ROOT / package).rglob("*.py"))
    if ROOT / "datavector/wire/v1" not in path.parents
]
LARGE_MODULE_LINES = 200


def named_tests(module):
    header = ast.get_docstring(ast.parse((ROOT / module).read_bytes())) or ""
    return re.findall(r"tests/[\w/]+\.py", header.partition("\nTests:")[2])


def test_each_step_of_the_guide_names_a_function_of_its_file():
    guide = (ROOT / "docs/development.md").read_text()
    rows = re.findall(r"(?m)^\|.+\| `([\w.]+)` \| `([\w/]+)\.py` \|$", guide)
    assert len(rows) == 21
    for function, file in rows:
        module = file.replace("/", ".")
        assert pkgutil.resolve_name(f"{module}:{function}").__module__ == module


def test_test_files_that_headers_name_exist():
    named = [(module, test) for module in MODULES for test in named_tests(module)]
    assert named
    assert [(module, test) for module, test in named if not (ROOT / test).is_file()] == []


def test_large_module_has_a_mirrored_test_file_or_names_its_tests():
    large = [module for module in MODULES if (ROOT / module).read_bytes().count(b"\n") >= LARGE_MODULE_LINES]
    unmirrored = [module for module in large if not (ROOT / "tests" / module.with_stem(f"test_{module.stem}")).exists()]
    assert [module for module in unmirrored if not named_tests(module)] == []
