"""The store: the files on the aggregator's volume, which all of its processes share.

This package only reads and writes them. The decisions are made in aggregator.control.
"""
