"""The error hierarchy: messages, remedies and exit codes."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from datavector import errors
from datavector.errors import ConfigError, DataVectorError, DiskFull, Refused, UsageError, WrongHospital, rebuild_error


def error_classes(root: type[DataVectorError] = DataVectorError) -> Iterator[type[DataVectorError]]:
    yield root
    for child in root.__subclasses__():
        if child.__module__ == errors.__name__:
            yield from error_classes(child)


def test_every_error_class_has_docstring_and_is_listed_in_module_docstring():
    assert [
        error_class.__name__
        for error_class in error_classes()
        if not error_class.__doc__ or error_class.__name__ not in errors.__doc__
    ] == []


def test_error_str_joins_message_and_remedy():
    error = DataVectorError("the cat is out", remedy="call it")
    assert (error.message, error.remedy, str(error)) == ("the cat is out", "call it", "the cat is out; call it")


def test_usage_and_config_errors_exit_with_2_and_base_error_with_1():
    assert (DataVectorError.exit_code, UsageError.exit_code, ConfigError.exit_code) == (1, 2, 2)


def test_wrong_hospital_error_names_certificate_and_claimed_hospital():
    error = WrongHospital(certificate="north", claimed="south")
    assert isinstance(error, Refused)
    assert "'north'" in error.message
    assert "'south'" in error.message


def test_disk_full_error_names_path_and_needed_space():
    assert "/data" in DiskFull(Path("/data")).message
    assert "350 MiB" in DiskFull(Path("/data"), needed=350 << 20).message


def test_rebuild_error_restores_class_message_and_remedy():
    for error_class in error_classes():
        rebuilt = rebuild_error(error_class.__name__, "the cat is out", "call it")
        assert (type(rebuilt), rebuilt.message, rebuilt.remedy) == (error_class, "the cat is out", "call it")


def test_errors_module_imports_no_heavy_dependency():
    script = "import sys, datavector.errors; print({'grpc', 'numpy', 'torch', 'pydantic'} & set(sys.modules))"
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert process.stdout.strip() == "set()"
