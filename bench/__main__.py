"""Run all benchmarks of speed that need no data: `make bench`. They print tables and assert nothing."""

import argparse
from importlib import import_module

if __name__ == "__main__":
    argparse.ArgumentParser(prog="python -m bench", description=__doc__).parse_args()
    for name in ("upload", "merge", "operator", "network"):
        import_module(f"bench.speed.{name}").main()
