"""Every error for people says what is wrong and what to do, and knows its exit code."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from datavector import errors
from datavector.errors import ConfigError, DataVectorError, DiskFull, Refused, UsageError, WrongHospital, rebuild_error


def tree(root: type[DataVectorError] = DataVectorError) -> Iterator[type[DataVectorError]]:
    yield root
    for child in root.__subclasses__():
        if child.__module__ == errors.__name__:
            yield from tree(child)


def test_every_error_is_documented_and_in_the_drawing():
    assert [kind.__name__ for kind in tree() if not kind.__doc__ or kind.__name__ not in errors.__doc__] == []


def test_an_error_reads_as_what_is_wrong_and_what_to_do():
    error = DataVectorError("the cat is out", remedy="call it")
    assert (error.message, error.remedy, str(error)) == ("the cat is out", "call it", "the cat is out; call it")


def test_using_it_wrongly_has_an_exit_code_of_its_own():
    assert (DataVectorError.exit_code, UsageError.exit_code, ConfigError.exit_code) == (1, 2, 2)


def test_a_wrong_hospital_names_both():
    error = WrongHospital(certificate="north", claimed="south")
    assert isinstance(error, Refused)
    assert "'north'" in error.message
    assert "'south'" in error.message


def test_a_full_disk_says_where():
    assert "/data" in DiskFull(Path("/data")).message
    assert "350 MiB" in DiskFull(Path("/data"), needed=350 << 20).message


def test_an_error_that_another_process_told_of_is_the_same_again():
    for kind in tree():
        again = rebuild_error(kind.__name__, "the cat is out", "call it")
        assert (type(again), again.message, again.remedy) == (kind, "the cat is out", "call it")


def test_errors_need_nothing_but_the_standard_library():
    script = "import sys, datavector.errors; print({'grpc', 'numpy', 'torch', 'pydantic'} & set(sys.modules))"
    answer = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert answer.stdout.strip() == "set()"
