"""With FORBID_SKIPS=1, as in both tiers of CI, a skipped test of a promise to users fails."""

import os

import pytest

PROMISES = (
    "tests/released/",
    "tests/datavector/release/test_signature.py",
    "tests/datavector/inference/test_standalone_onnx.py",
    "tests/datavector/release/graph/test_resize.py",
)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _fail_if_skipped((yield))


def _fail_if_skipped(report):
    if os.environ.get("FORBID_SKIPS") == "1" and report.skipped and report.nodeid.startswith(PROMISES):
        report.outcome = "failed"
        report.longrepr = f"this test guards a promise, and must run: {report.longrepr}"
    return report
