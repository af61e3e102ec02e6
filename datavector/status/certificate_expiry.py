"""When the certificates of the aggregator and of the hospitals expire, for the web UI and `datavector status`.

The receiver records the dates. Readers compare them with their own clock, so a warning needs no running aggregator.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path

from datavector.pki.certificate import AGGREGATOR, format_utc_minute
from datavector.utils.console import format_list
from datavector.utils.fs import write_json

EXPIRY_FILE = "overview/certificates.json"
WARNING_PERIOD = timedelta(days=30)
MAX_LISTED = 20


@dataclass(frozen=True)
class CertificateExpiry:
    """The end of each certificate's validity.

    Attributes:
        dates: by hospital, for the certificate of its last call. AGGREGATOR has the server's, or its CA's if earlier.
    """

    dates: Mapping[str, datetime] = field(default_factory=dict)

    @classmethod
    def read(cls, store: Path) -> CertificateExpiry:
        """Read the dates; none if the file is missing or damaged."""
        try:
            content = json.loads((store / EXPIRY_FILE).read_bytes())
            return cls({name: datetime.strptime(date, "%Y-%m-%dT%H:%M:%S%z") for name, date in content.items()})
        except OSError, ValueError, TypeError, AttributeError:
            return cls()

    def write(self, store: Path) -> None:
        content = {name: date.isoformat(timespec="seconds") for name, date in self.dates.items()}
        write_json(store / EXPIRY_FILE, content, mode=0o600)

    def warnings(self, now: datetime) -> list[tuple[str, str, str]]:
        """Return severity, title and advice for the certificates that have expired, and for those that soon will."""
        expired = [name for name, date in self.dates.items() if date <= now]
        expiring = [name for name, date in self.dates.items() if now < date <= now + WARNING_PERIOD]
        advice = "Renew as in docs/certificates.md#renewal."
        warnings = []
        if expired:
            consequence = "No hospital can connect." if AGGREGATOR in expired else "Such a hospital cannot connect."
            warnings.append(("bad", f"Expired certificates: {self.describe(expired)}", f"{consequence} {advice}"))
        if expiring:
            warnings.append(("warn", f"Certificates that expire soon: {self.describe(expiring)}", advice))
        return warnings

    def describe(self, names: list[str]) -> str:
        """List some owners with their dates, the earliest first."""
        earliest_first = sorted(names, key=self.dates.__getitem__)
        return format_list([f"{name} ({format_utc_minute(self.dates[name])})" for name in earliest_first], MAX_LISTED)
