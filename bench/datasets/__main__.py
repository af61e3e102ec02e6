"""Build the benchmarks' data sets from pinned commits of public git repositories.

    python -m bench.datasets OUTPUT [SET ...]

Each set becomes a folder with images, manifest.csv and CREDITS.md, which has the licence. The same command resumes
after an interruption. Downloads are kept in OUTPUT/.cache, which may be deleted afterwards. Needs git 2.29 or newer.
docs/simulate-your-images.md#public-data-sets has the `simulate` command of each set.
"""

import sys
from collections.abc import Sequence
from pathlib import Path

from bench.common.cli import create_parser
from bench.datasets.brain import BRAIN
from bench.datasets.builder import build
from bench.datasets.chest import CHEST
from bench.datasets.knee import KNEE, KNEE_16, KNEE_SIZES
from bench.datasets.repository import GITHUB
from bench.datasets.skin import SKIN, SKIN_224, SKIN_SMALL
from datavector.errors import DataVectorError

DATASETS = {dataset.name: dataset for dataset in (BRAIN, KNEE, KNEE_16, KNEE_SIZES, SKIN, SKIN_224, SKIN_SMALL, CHEST)}


def main(argv: Sequence[str] | None = None) -> int:
    parser = create_parser(__doc__)
    parser.prog = "python -m bench.datasets"
    parser.add_argument("output", metavar="OUTPUT", type=Path, help="the folder above the sets")
    parser.add_argument("sets", metavar="SET", nargs="*", default=[], help=f"{', '.join(DATASETS)}; default: all")
    parser.add_argument("--mirror", default=GITHUB, help="URL or path of each repository; default: %(default)s")
    arguments = parser.parse_intermixed_args(argv)
    for name in arguments.sets:
        if name not in DATASETS:
            parser.error(f"there is no set {name!r}; choose from {', '.join(DATASETS)}")
    if str(arguments.output) in DATASETS:
        parser.error(f"{arguments.output} is a set; name the output folder first, as in: out/data {arguments.output}")
    if "{name}" not in arguments.mirror:
        parser.error("--mirror must say where a repository's name goes, as in '/mirrors/{owner}/{name}.git'")

    try:
        for name in arguments.sets or DATASETS:
            build(DATASETS[name], arguments.output.expanduser(), arguments.mirror)
    except DataVectorError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_code
    except OSError as error:
        print(f"error: {error}; check that {arguments.output} is a writable folder", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("interrupted; the same command resumes", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
