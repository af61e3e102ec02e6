"""The lists of slow tests and of core tests."""

import pytest

from tests.harness.forking import ROOT
from tests.harness.slow import CORE_LIST, SLOW_LIST, find_slow_tests


def test_a_test_is_slow_by_its_own_time_or_its_share_of_a_fixture():
    records = [
        {"fixture": "demo", "seconds": 1.5},
        {"fixture": "demo", "seconds": 0},  # another worker has found it built
        {"fixture": "keys", "seconds": 1.5},
        {"test": "reads_demo", "seconds": 0.1, "fixtures": ["demo"]},
        {"test": "trains[a]", "seconds": 2, "fixtures": ["demo"]},
        {"test": "trains[b]", "seconds": 3, "fixtures": []},
        {"test": "signs[small]", "seconds": 0.1, "fixtures": ["keys"]},
        {"test": "signs[large]", "seconds": 0.5, "fixtures": ["keys"]},
    ]
    assert find_slow_tests(records) == ["reads_demo", "signs[large]", "trains"]


@pytest.mark.parametrize("path", [SLOW_LIST, CORE_LIST], ids=["slow", "core"])
def test_list_names_only_tests_that_exist(path):
    for line in path.read_text(encoding="utf-8").splitlines():
        file, *names = line.partition("[")[0].split("::")
        source = (ROOT / file).read_text(encoding="utf-8")
        assert all(name in source for name in names), f"rename or remove {line} in {path}"
