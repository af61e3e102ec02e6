"""Decoded images stay on disk."""

import os
import sys
from pathlib import Path

import pytest
import torch
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data import ImageDataset, ImageRecord
from datavector.data.mapped_tensor import map_tensor
from datavector.labels import Classes
from datavector_trials.simulation.inputs.hospital import concatenate

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def is_on_disk(tensor, folder):
    """Whether the tensor maps a file in the folder, and reserves no memory (the flag `ac`, see proc(5))."""
    _, _, mapping = Path("/proc/self/smaps").read_text().partition(f"\n{tensor.data_ptr():x}-")
    flags = mapping.partition("VmFlags:")[2].partition("\n")[0].split()
    return str(folder) in mapping.partition("\n")[0] and "ac" not in flags


def test_file_larger_than_memory_opens_and_is_never_written(tmp_path):
    size = 2 * os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    with (tmp_path / "sparse").open("w+b") as file:
        file.truncate(size)
        tensor = map_tensor(file, [size], torch.uint8)
        tensor[0] = 7
        assert (tensor[0], tensor[-1], file.read(1)) == (7, 0, b"\0")
    (tmp_path / "sparse").unlink()


@pytest.mark.parametrize("place", ["cache", "scratch"])
def test_images_on_disk_equal_those_in_memory(tmp_path, place):
    for number in (0, 2):
        Image.effect_noise((9, 9), 50).save(tmp_path / f"{number}.png")
    dataset = ImageDataset([ImageRecord(tmp_path / f"{number}.png", ("a",)) for number in range(3)], Classes("ab"))
    input = Input(8, (0, 0, 0), (1, 1, 1))
    expected = dataset.decode(input, max_corrupt=1)
    decoded = dataset.decode(input, max_corrupt=1, **{place: tmp_path / place})
    joined = concatenate([decoded, decoded], tmp_path / "scratch")
    assert decoded.records == expected.records
    assert torch.equal(joined.images, torch.cat([expected.images] * 2))
    assert [is_on_disk(part.images, tmp_path) for part in (decoded, joined, expected)] == [True, True, False]
    assert not any((tmp_path / "scratch").iterdir())
