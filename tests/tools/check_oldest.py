"""Record the dependencies with which `make test-oldest` has passed (--write), or check that they are unchanged."""

import hashlib
import json
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
PASSED = ROOT / "tests/tools/oldest.sha256"


def digest() -> str:
    """Hash the Python and package version constraints in pyproject.toml."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    versions = [project[name] for name in ("requires-python", "dependencies", "optional-dependencies")]
    return hashlib.sha256(json.dumps(versions, sort_keys=True).encode()).hexdigest()


def main() -> None:
    if "--write" in sys.argv:
        PASSED.write_text(f"{digest()}\n")
    elif not PASSED.exists() or PASSED.read_text().strip() != digest():
        sys.exit(
            "`make test-oldest` has not passed with these dependencies; run it, and commit tests/tools/oldest.sha256"
        )
    else:
        print("`make test-oldest` has passed with these dependencies")


if __name__ == "__main__":
    main()
