"""Match labels with classes, and with each other, by the rule of `normalize_label`."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import replace

from datavector.data.records import ImageRecord
from datavector.utils.names import normalize_label, without_zero_decimals


class Spellings:
    """The names, such as classes, with which labels are matched."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = defaultdict[str, list[str]](list)
        for name in names:
            self._names[normalize_label(name)].append(name)

    @classmethod
    def most_frequent(cls, labels: Iterable[str]) -> Spellings:
        """Take the names from the data: the most frequent spelling of each label, with `1` for `1.0`."""
        names: dict[str, str] = {}
        for label, _ in Counter(labels).most_common():
            names.setdefault(normalize_label(label), without_zero_decimals(label))
        return cls(names.values())

    def match(self, label: str) -> str:
        """Return the only name of which `label` is a spelling, or else `label` itself."""
        matches = self._names.get(normalize_label(label), ())
        return matches[0] if len(matches) == 1 else label

    def respell(self, record: ImageRecord) -> ImageRecord:
        return replace(record, labels=tuple(map(self.match, record.labels)))
