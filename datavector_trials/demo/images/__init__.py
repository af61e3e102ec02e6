"""Synthetic skin lesions for the demo and the benchmarks."""
