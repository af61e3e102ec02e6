"""Background processes that are started and stopped, each with a log file."""

import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

STOP_TIMEOUT_SECONDS = 10
TAIL_LINES = 20


class Process:
    """A program in its own session, whose output goes to a file."""

    def __init__(
        self,
        command: Sequence[str],
        log: Path,
        *,
        environment: Mapping[str, str] | None = None,
        popen: Callable[..., subprocess.Popen[bytes]] = subprocess.Popen,
    ) -> None:
        self.log = log
        with log.open("ab") as output:
            self._process = popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                env=environment,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    def end(self, *, seconds: float = STOP_TIMEOUT_SECONDS) -> None:
        """Send SIGTERM, and SIGKILL after `seconds`. Do nothing if the process has exited."""
        self._process.terminate()
        try:
            self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        return self._process.wait(STOP_TIMEOUT_SECONDS)

    def tail(self) -> str:
        """Return the last lines of the log."""
        return "\n".join(self.log.read_text(errors="replace", encoding="utf-8").splitlines()[-TAIL_LINES:])


def describe_exit(returncode: int) -> str:
    """Say how a failed command ended. A shell reports its child's signal as 128 plus the signal's number."""
    number = -returncode if returncode < 0 else returncode - 128
    if number not in set(signal.Signals):
        return f"exit status {returncode}"
    hint = ", perhaps for lack of memory" if number == signal.SIGKILL else ""
    return f"exit status {128 + number} ({signal.Signals(number).name}{hint})"
