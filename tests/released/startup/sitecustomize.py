"""Gives the tiny network to `datavector base graph`, which a merge job starts for the first release's base models."""

import sys

if "graph" in sys.orig_argv:
    from tests.released.tiny_networks import shrink_mobilenet

    shrink_mobilenet()
