"""Command-line arguments that several benchmarks share."""

from __future__ import annotations

import argparse
from pathlib import Path


def create_parser(docstring: str | None) -> argparse.ArgumentParser:
    """Create a parser whose help is a module's docstring."""
    return argparse.ArgumentParser(description=docstring, formatter_class=argparse.RawDescriptionHelpFormatter)


def create_training_parser(docstring: str | None) -> argparse.ArgumentParser:
    """Create the parser of a benchmark that trains. `bench.common.runs.TrainingOptions` reads its arguments."""
    parser = create_parser(docstring)
    parser.add_argument("--output", type=Path, required=True, help="results; use one folder per set of options")
    parser.add_argument("--base", help="as --architecture of base create")
    parser.add_argument("--size", type=int, help="as for base create, but 126 by default for DINOv2")
    parser.add_argument("--blocks", type=int, help="as for base create")
    parser.add_argument("--base-epochs", type=int, help="as --epochs of base create")
    parser.add_argument("--epochs", type=int, help="as the agents' setting training.epochs")
    return parser
