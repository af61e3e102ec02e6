"""Command-line arguments that several benchmarks share."""

import argparse


def create_parser(docstring: str | None) -> argparse.ArgumentParser:
    """Create a parser whose help is a module's docstring."""
    return argparse.ArgumentParser(description=docstring, formatter_class=argparse.RawDescriptionHelpFormatter)
