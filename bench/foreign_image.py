"""What one foreign image does to the prediction for a case.

    python -m bench.foreign_image RELEASE CASES FOREIGN

RELEASE is a case-level model. CASES has a folder of images for each case. FOREIGN is a folder of other kinds of images,
such as letters, dose reports, blank areas, noise and photographs. Each case is predicted by itself, and then with the
next foreign image.
"""

from __future__ import annotations

from itertools import cycle
from pathlib import Path

from bench.cli import create_parser
from bench.predictions import predict_or_exit


def main() -> None:
    parser = create_parser(__doc__)
    for name in ("release", "cases", "foreign"):
        parser.add_argument(name, type=Path)
    arguments = parser.parse_args()
    cases = sorted({path.parent for path in arguments.cases.rglob("*.*")})
    false_alarms = decided = changed = missed = 0
    for case, foreign in zip(cases, cycle(sorted(arguments.foreign.iterdir())), strict=False):
        files = sorted(case.iterdir())
        (clean,) = predict_or_exit(arguments.release, files)
        (mixed,) = predict_or_exit(arguments.release, [*files, foreign])
        if clean["unfamiliar"]:
            false_alarms += 1
        is_decisive = mixed["decided_by"][mixed["label"]]["image"] == str(foreign)
        is_changed = mixed["label"] != clean["label"]
        decided += int(is_decisive)
        changed += int(is_changed)
        if (is_decisive or is_changed) and not mixed["unfamiliar"]:
            missed += 1
    print(f"{len(cases)} cases without a foreign image: {false_alarms} flagged as out-of-distribution")
    print(f"with one foreign image each: it decided {decided}, and changed the label of {changed}")
    print(f"of these, not flagged: {missed}")


if __name__ == "__main__":
    main()
