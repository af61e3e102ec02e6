"""Throwaway Kubernetes clusters for the cluster demo and the tests. Part of a clone, but not of the wheel."""

from pathlib import Path

ROOT = Path(__file__).parents[1]
