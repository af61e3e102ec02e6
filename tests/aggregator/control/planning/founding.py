"""A consortium that has its first final model."""

from __future__ import annotations

from tests.aggregator.control.consortium import Consortium
from tests.aggregator.control.year import DAY


def founded(hospitals: str = "abc", **spec: object) -> Consortium:
    consortium = Consortium(dict.fromkeys("abcd", 30), **spec)
    consortium.send_new_data(*hospitals)
    consortium.run(2 * DAY)
    return consortium
