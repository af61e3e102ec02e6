"""Check three rules of style that ruff does not know: `python tests/tools/check_style.py [PATH ...]`.

- A variable is named for what it holds, never `found`, `each`, `said`, `told`, `there` or `own`. A line that
  must use such a name, because a protocol or a stored format has it, ends in `# a released name`.
- A statement does one thing: unrelated assignments are not packed into one, as in `base, result = ready.base, None`.
  Related ones, such as `width, height = 4, 3`, are why a few are allowed.
- The product tests for files with `datavector.utils.paths`, because the methods of `Path` hide I/O errors.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCE = ("agent", "aggregator", "bench", "datavector", "datavector_trials", "devcluster", "tests")
PRODUCT = {ROOT / name for name in ("agent", "aggregator", "datavector", "datavector_trials")}
GENERATED = ROOT / "datavector/wire/v1"
VAGUE_NAMES = {"found", "each", "said", "told", "there", "own"}
MAX_PACKED_PER_1000_LINES = 2.5
SILENT_METHODS = {"exists", "is_file", "is_dir", "glob"}
NOT_PATHS = {"os.path", "entry"}  # an entry is one of a folder's listing, or of an archive


def vague_names(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and the name of every identifier that is one of VAGUE_NAMES."""
    for node in ast.walk(tree):
        for field in ("id", "attr", "arg", "name", "asname"):
            name = getattr(node, field, None)
            if isinstance(name, str) and name.strip("_").lower() in VAGUE_NAMES:
                yield node.lineno, name


def packed_assignments(tree: ast.AST) -> Iterator[int]:
    """Yield the line of every assignment with a tuple written out on both sides."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign) and all(isinstance(side, ast.Tuple) for side in (node.targets[0], node.value)):
            yield node.lineno


def silent_methods(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and the name of every use of one of SILENT_METHODS."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and node.attr in SILENT_METHODS and ast.unparse(node.value) not in NOT_PATHS:
            yield node.lineno, node.attr


def main(arguments: list[str]) -> int:
    roots = [Path(argument).resolve() for argument in arguments] or [ROOT / name for name in SOURCE]
    files = [path for root in roots for path in ([root] if root.is_file() else sorted(root.rglob("*.py")))]
    vague = []
    packed = []
    silent = []
    lines = 0
    for path in files:
        if GENERATED in path.parents:
            continue
        source = path.read_bytes()
        tree = ast.parse(source)
        lines += source.count(b"\n")
        exempt = {number for number, text in enumerate(source.splitlines(), 1) if text.endswith(b"# a released name")}
        names = [(line, name) for line, name in vague_names(tree) if line not in exempt]
        vague += [f"{path}:{line}: name `{name}` for what it holds" for line, name in names]
        packed += [f"{path}:{line}: assign one thing in a statement" for line in packed_assignments(tree)]
        if PRODUCT.intersection(path.parents):
            silent += [f"{path}:{line}: use datavector.utils.paths.{name}" for line, name in silent_methods(tree)]
    rate = 1000 * len(packed) / max(lines, 1)
    problems = vague + silent + (packed if rate > MAX_PACKED_PER_1000_LINES else [])
    summary = f"{lines:,} lines: {len(vague)} vague names, {len(packed)} packed assignments ({rate:.1f} per 1,000)"
    print(*problems, summary, sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
