"""The list of slow tests."""

from tests.harness.forking import ROOT
from tests.harness.slow import SLOW_LIST, find_slow_tests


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


def test_list_names_only_tests_that_exist():
    for line in SLOW_LIST.read_text(encoding="utf-8").splitlines():
        file, *_, function = line.partition("[")[0].split("::")
        assert function in (ROOT / file).read_text(encoding="utf-8"), f"rename or remove {line} in {SLOW_LIST}"
