"""Follow a guide of the manual as its reader does: save its files, and type its commands."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Self

from devcluster.pages import blocks, typed
from tests.integration.processes import ENVIRONMENT, Process, until

FILE_NAME = re.compile(r"# (\S+\.(?:toml|yaml|py))\n")  # the first line of a block that the reader saves
REPEATED = re.compile(r'(.+?) +# repeat until it says "(.+)"')
IN_BACKGROUND = re.compile(r"datavector (.+) > (\S+) 2>&1 &")


class GuideReader:
    """A terminal with the environment activated. It types `console` blocks, and leaves out `sh` blocks.

    Its background jobs run until the end of its `with` block.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._jobs = ExitStack()
        self._last_job: Process | None = None
        self._numbers = count()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._jobs.close()

    def follow(self, guide: str) -> Iterator[tuple[str, str]]:
        """Yield each sample, which is a `text` block, and what the commands before it have really printed."""
        printed = ""
        for language, text in blocks(guide):
            if language == "console":
                printed = "".join(map(self.type, typed(text)))
            elif language == "text":
                yield text, printed
            elif name := FILE_NAME.match(text):
                (self.folder / name[1]).write_text(text)

    def type(self, line: str) -> str:
        if match := REPEATED.fullmatch(line):
            command, awaited = match.groups()
            return until(
                lambda: re.search(awaited, output := self.type(command)) and output,
                line,
                process=self._last_job,
                interval=3,
            )
        if match := IN_BACKGROUND.fullmatch(line):
            self._last_job = self._start(*match.groups())
        elif line.startswith("datavector "):
            return self._start(line.removeprefix("datavector "), f".{next(self._numbers)}.log").succeed()
        elif line.startswith("cd "):
            self.folder = (self.folder / line.removeprefix("cd ")).resolve()
        elif line != ". .venv/bin/activate":
            return self._run_shell(line)
        return ""

    def _start(self, arguments: str, log: str) -> Process:
        words = self._run_shell(rf"printf '%s\n' {arguments}").splitlines()
        process = Process(["tests.harness.forked", "datavector", *words], self.folder / log)
        self._jobs.callback(lambda: process.ended or process.clear())
        return process

    def _run_shell(self, line: str) -> str:
        environment = ENVIRONMENT | {"PATH": f"{Path(sys.executable).parent}:{ENVIRONMENT['PATH']}"}
        return subprocess.check_output(["bash", "-ec", line], cwd=self.folder, env=environment, text=True)
