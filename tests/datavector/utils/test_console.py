from __future__ import annotations

import os
import pty
import subprocess
import sys
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest

from datavector.utils import console

PROGRAM = """
import time
from datavector.utils.console import live_status, print_line
with live_status(lambda: "about 3 min left"):
    time.sleep(1)
    print_line("a line")
"""


def test_a_log_gets_a_line_of_what_happens_now_and_then(monkeypatch: pytest.MonkeyPatch, capsys):
    monkeypatch.setattr(console, "STATUS_INTERVAL_SECONDS", 0.1)
    with console.live_status(lambda: "about 3 min left"):
        time.sleep(0.3)
    lines = capsys.readouterr().out.splitlines()
    assert lines
    assert all(line.endswith("Z about 3 min left") for line in lines)


def test_a_terminal_shows_what_happens_below_the_lines_that_stay():
    terminal, end = pty.openpty()
    subprocess.run(
        [sys.executable, "-c", PROGRAM], stdout=end, stderr=end, check=True, env={**os.environ, "TERM": "xterm"}
    )
    os.close(end)
    printed = b""
    with suppress(OSError):  # Linux says so at the end
        while part := os.read(terminal, 4096):
            printed += part
    os.close(terminal)
    assert b"about 3 min left" in printed.partition(b"a line")[0]


def test_a_log_says_how_long_something_still_takes(monkeypatch: pytest.MonkeyPatch, capsys):
    now = iter([0, 0, 4, 8, 9, 20, 30])
    monkeypatch.setattr(console, "time", SimpleNamespace(monotonic=lambda: next(now)))
    with console.progress("decoding") as show:
        for done in (100, 150, 200, 210, 300, 1000):
            show(done, 1000)
    lines = [line.partition("Z ")[2] for line in capsys.readouterr().out.splitlines()]
    assert lines == ["decoding: 20%, about 64 s left", "decoding: 30%, about 70 s left", "decoding: 100%"]
