"""Cohorts hide a hospital's vector only in a sum, so a merge method claims their protection only by declaring it."""

import numpy as np
import pytest

import datavector
from datavector.merge import get_method, method, method_names, registry
from datavector.merge.registry import NO_EXPOSURE, UNDECLARED_EXPOSURE
from datavector.merge.vector_set import Block

PROTECTED_METHODS = {"iso-c", "mean", "model-stock", "rescaled-mean", "scaled-sum", "sum"}


def merged_direction(name: str, vectors: np.ndarray) -> np.ndarray:
    """Merge vectors that consist of one matrix each, and normalise the result to unit length."""
    state_dicts = [{"weight": vector.astype(np.float32)} for vector in vectors]
    merged = datavector.merge_vectors(state_dicts, method=name, samples=[10, 20, 30, 40, 50])["weight"]
    return merged / np.linalg.norm(merged)


def test_every_built_in_method_declares_its_exposure():
    assert [name for name in method_names() if get_method(name).exposure == UNDECLARED_EXPOSURE] == []


def test_only_reviewed_methods_claim_cohort_protection():
    assert {name for name in method_names() if get_method(name).exposure == NO_EXPOSURE} == PROTECTED_METHODS


@pytest.mark.parametrize("name", method_names())
def test_method_claims_cohort_protection_iff_merged_direction_depends_only_on_the_sum(name: str):
    generator = np.random.default_rng(0)
    vectors = 1 + generator.normal(size=(5, 6, 8))  # correlated, or model-stock would return zeros
    offsets = generator.normal(size=vectors.shape)
    vectors_with_same_sum = vectors + offsets - offsets.mean(axis=0)
    difference = np.linalg.norm(merged_direction(name, vectors) - merged_direction(name, vectors_with_same_sum))
    assert (difference < 1e-4) == (get_method(name).exposure == NO_EXPOSURE)


def test_method_without_declared_exposure_registers_but_claims_no_protection(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(registry, "_METHODS", {})

    @method("first")
    def first_vector(block: Block) -> np.ndarray:
        return block.rows[0]

    assert get_method("first").exposure  # the aggregator turns cohorts off for any non-empty text
