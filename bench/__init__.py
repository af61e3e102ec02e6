"""Benchmarks. README.md lists the commands, and docs/benchmarks.md has the results."""
