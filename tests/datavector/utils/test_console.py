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


def test_live_status_prints_timestamped_lines_when_not_a_tty(monkeypatch: pytest.MonkeyPatch, capsys):
    monkeypatch.setattr(console, "STATUS_INTERVAL_SECONDS", 0.1)
    with console.live_status(lambda: "about 3 min left"):
        time.sleep(0.3)
    lines = capsys.readouterr().out.splitlines()
    assert lines
    assert all(line.endswith("Z about 3 min left") for line in lines)


def test_live_status_is_rendered_on_a_tty():
    master_fd, slave_fd = pty.openpty()
    subprocess.run(
        [sys.executable, "-c", PROGRAM],
        stdout=slave_fd,
        stderr=slave_fd,
        check=True,
        env={**os.environ, "TERM": "xterm"},
    )
    os.close(slave_fd)
    printed = b""
    with suppress(OSError):  # Linux raises EIO at the end of the output
        while chunk := os.read(master_fd, 4096):
            printed += chunk
    os.close(master_fd)
    assert b"about 3 min left" in printed.partition(b"a line")[0]


def test_progress_logs_percentage_and_eta_when_not_a_tty(monkeypatch: pytest.MonkeyPatch, capsys):
    timestamps = iter([0, 0, 4, 8, 9, 20, 30])
    monkeypatch.setattr(console, "time", SimpleNamespace(monotonic=lambda: next(timestamps)))
    with console.progress("decoding") as show:
        for done in (100, 150, 200, 210, 300, 1000):
            show(done, 1000)
    lines = [line.partition("Z ")[2] for line in capsys.readouterr().out.splitlines()]
    assert lines == ["decoding: 20%, about 64 s left", "decoding: 30%, about 70 s left", "decoding: 100%"]
