"""Requests share the server's memory."""

import asyncio
from dataclasses import replace

import pytest

from datavector.apps.serving.memory_budget import MemoryBudget, estimate_bytes, max_batch_size
from datavector.artifacts.base_model import Input
from datavector.errors import UnreadableData

INPUT = Input(size=8, mean=(0, 0, 0), std=(1, 1, 1))


async def test_requests_queue_for_memory_and_oversized_one_is_rejected() -> None:
    budget = MemoryBudget(10)
    order = list[int]()

    async def reserve(size: int) -> None:
        async with budget.reserve(size):
            order.append(size)
            await asyncio.sleep(0)
            order.append(-size)

    await asyncio.gather(*map(reserve, (6, 7, 1)))
    assert order == [6, -6, 7, 1, -7, -1]
    with pytest.raises(UnreadableData, match="of memory, and the server has"):
        await reserve(11)


def test_batch_size_shrinks_with_resolution_and_estimate_includes_padding() -> None:
    assert max_batch_size(450, 600, INPUT) == 32
    assert max_batch_size(3000, 4000, INPUT) == 1
    assert estimate_bytes(1, 6000, 8000, INPUT) < 1.5 * 2**30
    assert estimate_bytes(1, 500, 20_000, INPUT) > 4 * 2**30


def test_memory_estimate_covers_all_images_of_case_at_once() -> None:
    large = replace(INPUT, size=224)
    assert estimate_bytes(64, 224, 224, replace(INPUT, size=126)) < 80 * 2**20
    assert 200 * 2**20 < estimate_bytes(64, 224, 224, large) < 300 * 2**20
    assert estimate_bytes(64, 224, 224, large, is_case=True) > 550 * 2**20
