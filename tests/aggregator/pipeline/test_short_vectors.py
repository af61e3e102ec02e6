"""Vectors whose norm is too small to mask another hospital's vector are quarantined."""

import numpy as np
import pytest

from agent.transport.upload import upload
from aggregator.resources.version import newest_ready
from datavector.artifacts.vector import write_vector
from datavector.pki.authority import issue_hospital
from tests.peers.serving import announce

DEFAULT_SIZE = 4.0  # of a training run with the default recipe


@pytest.fixture
def write(small_base, tmp_path):
    """Return a function that writes a vector of a given relative size, plus weight decay."""

    def write(name, size, decay=1e-4):
        rng = np.random.default_rng(list(name.encode()))
        step = np.float32(size * small_base.recipe.learning_rate)
        with small_base.open() as start:
            weights = {
                spec.name: np.float32(1 - decay * (len(spec.shape) > 1)) * start.read(spec.name)
                + step * rng.standard_normal(spec.shape, np.float32)
                for spec in small_base.trainable_layout.tensors
            }
        write_vector(tmp_path / name, small_base, weights, name.encode())
        return tmp_path / name

    return write


@pytest.fixture
def send(receiver, connect, small_base, write, authority):
    """Return a function that uploads vectors by relative size, and returns the merged and the quarantined hospitals."""

    def send(decay=1e-4, **sizes):
        for name, size in sizes.items():
            if not (authority / f"{name}.crt").is_file():
                issue_hospital(authority, name)
            path = write(name, size, decay)
            upload(connect(receiver.address, name), path, announce(path, small_base))
        receiver.reconcile()
        newest = newest_ready(receiver.registry.versions())
        quarantined = {vector.spec.hospital for vector in receiver.registry.vectors() if vector.quarantine_reason}
        return set(newest.hospitals if newest else ()), quarantined

    return send


@pytest.mark.parametrize(("size", "decay"), [(0, 1e-4), (0, 0.05), (0.001, 0), (0.5, 0)])
def test_short_vector_is_quarantined_and_does_not_complete_cohort(send, size, decay):
    assert send(north=DEFAULT_SIZE, south=size, decay=decay) == (set(), {"south"})
    assert send(west=DEFAULT_SIZE) == ({"north", "west"}, {"south"})


def test_majority_of_untrained_vectors_is_quarantined(send):
    merged, quarantined = send(north=DEFAULT_SIZE, south=DEFAULT_SIZE, idle1=0, idle2=0.001, idle3=0.002)
    assert (merged, quarantined) == ({"north", "south"}, {"idle1", "idle2", "idle3"})


def test_similarly_short_vectors_are_merged(send):
    assert send(north=0.3, south=0.5) == ({"north", "south"}, set())


def test_oversized_vector_is_quarantined_instead_of_the_shorter_ones(send):
    assert send(north=0.5, south=0.5, west=500) == ({"north", "south"}, {"west"})
