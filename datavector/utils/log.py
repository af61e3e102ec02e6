"""The form of the log's lines: text for people, or JSON for programs that collect logs (setting `log_format`)."""

from __future__ import annotations

import json
import logging
import re
import time
from datetime import UTC, datetime
from typing import Any, Literal

LogForm = Literal["text", "json"]

_UNQUOTED = re.compile(r'[^\s="]+')  # text that needs no quotes


class Facts(dict[str, Any]):
    """A line made of named facts: `log.info(Facts(hospital="north", outcome="done"))`.

    In text it reads `hospital=north outcome=done`; in JSON each fact is a field.
    """

    def __str__(self) -> str:
        texts = ((name, str(value)) for name, value in self.items())
        return " ".join(f"{name}={text if _UNQUOTED.fullmatch(text) else json.dumps(text)}" for name, text in texts)


class LogLines(logging.Formatter):
    """Formats lines of the log.

    Attributes:
        form: the form of all lines from now on.
    """

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(message)s", "%Y-%m-%dT%H:%M:%SZ")
        self.converter = time.gmtime
        self.form: LogForm = "text"

    def format(self, record: logging.LogRecord) -> str:
        if self.form == "text":
            return super().format(record)
        said = record.msg if isinstance(record.msg, Facts) else {"message": record.getMessage()}
        error = {"exc_info": self.formatException(record.exc_info)} if record.exc_info else {}
        when = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        return json.dumps({"timestamp": when, "severity": record.levelname.lower(), **said, **error})  # kopf's names

    def line(self, text: str) -> str:
        """A text as a line of the log."""
        return self.format(logging.makeLogRecord({"msg": text, "levelname": "INFO"}))


LINES = LogLines()
"""How this process writes its log."""
