"""Logging of the long-running programs: text for people, or JSON for log collectors.

Modules log through `logging.getLogger(__name__)`. The settings `log_format` and `log_level` reach them through
`configure_logging`. A command's result is not logged but printed, so no log level hides it.

The JSON keys are those of kopf, the Kubernetes operator framework, so that all lines of a log look alike.
"""

import json
import logging
import re
import sys
import time
from datetime import UTC, datetime
from typing import Any, Literal

LogFormatName = Literal["text", "json"]
LogLevelName = Literal["debug", "info", "warning", "error"]

PACKAGES = ("agent", "aggregator", "datavector", "datavector_trials")
ACCESS_LOGGER = "aggregator.receiver.access_log"

_NEEDS_NO_QUOTES = re.compile(r'[^\s="]+')
# A critical message begins with a marker of its own, such as STOP USING, which scripts look for.
_TEXT_PREFIXES = {logging.WARNING: "warning: ", logging.ERROR: "error: "}


class LogFields(dict[str, Any]):
    """A structured log message: `logger.info(LogFields(hospital="north", outcome="done"))`.

    As text it reads `hospital=north outcome=done`; in JSON every key is a field.
    """

    def __str__(self) -> str:
        return " ".join(f"{name}={_quote(str(value))}" for name, value in self.items())


class LogFormatter(logging.Formatter):
    """Formats a record as one line of text or JSON, as `log_format` says."""

    def __init__(self) -> None:
        super().__init__(datefmt="%Y-%m-%dT%H:%M:%SZ")
        self.converter = time.gmtime
        self.log_format: LogFormatName = "text"

    def format(self, record: logging.LogRecord) -> str:
        if self.log_format == "text":
            return super().format(record)
        timestamp = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        fields: dict[str, Any] = {"timestamp": timestamp, "severity": record.levelname.lower()}
        fields |= record.msg if isinstance(record.msg, LogFields) else {"message": record.getMessage()}
        if record.exc_info:
            fields["exc_info"] = self.formatException(record.exc_info)
        return json.dumps(fields)

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        prefix = "" if isinstance(record.msg, LogFields) else _TEXT_PREFIXES.get(record.levelno, "")
        return f"{self.formatTime(record, self.datefmt)} {prefix}{printable(record.message)}"

    def format_text(self, text: str) -> str:
        """Format a command's output like a log line of level info."""
        return self.format(logging.makeLogRecord({"msg": text, "levelname": "INFO", "levelno": logging.INFO}))


FORMATTER = LogFormatter()
"""The one formatter of this process."""


class _StdoutHandler(logging.Handler):
    """Writes to the current `sys.stdout`, which a progress bar replaces while it is shown."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            print(f"{self.format(record)}\n", end="", file=sys.stdout, flush=True)
        except Exception:
            self.handleError(record)


def log_to_stdout() -> None:
    """Send the log of this process to standard output, unless the root logger has a handler already."""
    handler = _StdoutHandler()
    handler.setFormatter(FORMATTER)
    logging.basicConfig(handlers=[handler])


def configure_logging(log_format: LogFormatName = "text", log_level: LogLevelName = "info") -> None:
    """Apply a program's log settings. Other libraries stay at the level warning, and the access log at info."""
    FORMATTER.log_format = log_format
    for package in PACKAGES:
        logging.getLogger(package).setLevel(log_level.upper())
    logging.getLogger(ACCESS_LOGGER).setLevel(logging.INFO)  # an audit trail must not depend on the verbosity


def printable(text: str) -> str:
    """Replace line ends and control characters, which could forge a log line or drive a terminal, by spaces."""
    return "".join(character if character.isprintable() else " " for character in text)


def _quote(text: str) -> str:
    return text if _NEEDS_NO_QUOTES.fullmatch(text) else json.dumps(text)
