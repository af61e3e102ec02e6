"""The status summary that the aggregator writes into its store, for the web UI of `datavector serve --web`.

The web UI must not see the hospitals' vectors in the store, so it reads only three folders: `overview`, `releases` and
`seen` (each hospital's last contact).

The field names of the dataclasses are keys of the stored file. Do not rename them. A stored file may lack later
keys until the aggregator starts and rewrites it.

Tests: tests/aggregator/control/status/test_overview.py, tests/datavector/apps/serving/test_web_ui.py.
"""

import json
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from datavector.status.certificate_expiry import CertificateExpiry
from datavector.status.last_contacts import read_last_contacts
from datavector.utils.fs import atomic_write, write_json
from datavector.utils.paths import is_dir

OVERVIEW_FILE = "overview/site.json"
DEFAULT_MODEL_FILE = "overview/usual"  # names the policy for requests that name no model
READY = "Ready"  # the phase of a version that is built and published
REVOKED = "Revoked"
MODEL_ONLY_MESSAGE = (
    "This server has only the model. Ask the aggregator's operator about newer versions and participants."
)
_CONSEQUENCE = "so this page cannot say why there is no newer model, and who takes part"
NO_OVERVIEW_MESSAGE = f"The store has no {OVERVIEW_FILE}, {_CONSEQUENCE}. The aggregator writes it when it starts."
FORBIDDEN_MESSAGE = (
    f"This server may not read {OVERVIEW_FILE}, {_CONSEQUENCE}. "
    "Let its user read the folders overview, releases and seen of the store."
)
UNREADABLE_MESSAGE = (
    f"{OVERVIEW_FILE} cannot be read, {_CONSEQUENCE}. Bring this server to the version of the aggregator."
)
MAX_HEARTBEAT_AGE = timedelta(minutes=20)  # a running aggregator's heartbeat comes at least every 10 minutes


@dataclass(frozen=True)
class Reason:
    """What kind of model a policy serves, as the title, and its status sentence.

    Attributes:
        kind: the style of its box: "good", "warn" or "bad".
    """

    kind: str
    title: str
    text: str


@dataclass(frozen=True)
class Hospital:
    """A row of the table of hospitals.

    Attributes:
        taught: what it contributed to the served models, as text; "" for nothing.
        note: further remarks.
        seen: when it last connected, as text; None if unknown. Read from the folder `seen`, not from the file.
    """

    name: str
    taught: str = ""
    note: str = "has sent no vector yet"
    seen: str | None = None


@dataclass(frozen=True)
class Version:
    """A row of the table of model versions.

    Attributes:
        since: when it was revoked, or else became Ready, or else was created, as text.
        reached: its balanced accuracy and where that was measured; "" if it has not been evaluated.
        note: its status message.
    """

    name: str
    phase: str
    since: str
    reached: str = ""
    note: str = ""


@dataclass(frozen=True)
class Progress:
    """Who has contributed to one model, and what hospitals have yet to do.

    Attributes:
        contributions: what each hospital has contributed, as text.
        missing: the hospitals that the update awaits, or that have no contribution, each with the reason;
            "" if it has sent nothing.
        lists_members: whether the policy lists its expected members.
        next_steps: sentences on the update, the hospitals that it waits for, and any problems.
    """

    contributions: Mapping[str, str]
    missing: Mapping[str, str]
    lists_members: bool
    next_steps: Sequence[str]


@dataclass(frozen=True)
class Overview:
    """The aggregator's status summary.

    Attributes:
        reasons: by model name.
        versions: newest first.
        figures: by version, the balanced accuracy at hospitals and the half-width of its 95% confidence interval.
        test_sets: by version, the number of evaluated patients at each hospital.
        descriptions: by version, what it was built from, as text.
        progress: by model name.
        generations: by version.
        missing: why the summary is unavailable; None if it was read. Not stored.
        alive: the aggregator's last heartbeat, which is the file's modification time.
        certificates: read from a file of their own.
    """

    reasons: Mapping[str, Reason] = field(default_factory=dict)
    hospitals: Sequence[Hospital] = ()
    versions: Sequence[Version] = ()
    figures: Mapping[str, Sequence[float]] = field(default_factory=dict)
    test_sets: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    descriptions: Mapping[str, str] = field(default_factory=dict)
    progress: Mapping[str, Progress] = field(default_factory=dict)
    generations: Mapping[str, int] = field(default_factory=dict)
    missing: str | None = None
    alive: datetime | None = None
    certificates: CertificateExpiry | None = None

    @property
    def certificate_warnings(self) -> list[tuple[str, str, str]]:
        return self.certificates.warnings(datetime.now(UTC)) if self.certificates else []

    def certificate_date(self, owner: str) -> str:
        date = self.certificates.dates.get(owner) if self.certificates else None
        return f"{date:%Y-%m-%d}" if date else "unknown"

    @property
    def is_stale(self) -> bool:
        """True if the aggregator has probably stopped."""
        return self.alive is not None and _is_stale(self.alive)

    def missing_hospitals(self, model: str) -> dict[str, list[str]]:
        """Group the hospitals that are missing in a model or its update by the reason.

        Contacts are looked up here, because the aggregator does not rewrite the overview when a hospital only connects.
        """
        progress = self.progress[model]
        connected = {hospital.name for hospital in self.hospitals if hospital.seen}
        reasons = dict(progress.missing)
        if not progress.lists_members:  # anyone who has connected may be a member, unless it is one of another model
            assigned = {name for other in self.progress.values() for name in (*other.contributions, *other.missing)}
            reasons |= dict.fromkeys(connected - assigned, "")
        groups: dict[str, list[str]] = {}
        for name, reason in sorted(reasons.items()):
            contact = "connected, but sent nothing" if name in connected else "no contact recorded"
            groups.setdefault(reason or contact, []).append(name)
        return groups

    def write(self, store: Path) -> None:
        content = asdict(self, dict_factory=lambda fields: {name: value for name, value in fields if value is not None})
        write_json(store / OVERVIEW_FILE, content, mode=0o600)


def record_heartbeat(store: Path) -> None:
    """Record the aggregator's heartbeat, which also confirms that the overview is current."""
    with suppress(OSError):
        os.utime(store / OVERVIEW_FILE)


def is_heartbeat_stale(store: Path) -> bool:
    """Return whether the last heartbeat is old: the aggregator was stopped, or the store comes from a backup."""
    with suppress(FileNotFoundError):
        return _is_stale(_last_heartbeat(store))
    return False


def _last_heartbeat(store: Path) -> datetime:
    return datetime.fromtimestamp((store / OVERVIEW_FILE).stat().st_mtime, UTC)


def _is_stale(heartbeat: datetime) -> bool:
    return datetime.now(UTC) - heartbeat > MAX_HEARTBEAT_AGE


def record_default_model(store: Path, policies: Collection[str], served: Collection[str]) -> None:
    """Record the default model for requests that name none.

    A model becomes the default when it is the only one served, and stays the default as long as its policy exists. So
    adding a second policy changes nothing for such clients, even while the first policy has no model.

    Args:
        policies: the names of all policies.
        served: the names of those that have a model now.
    """
    if read_default_model(store) not in policies:
        with atomic_write(store / DEFAULT_MODEL_FILE) as file:
            file.write("".join(served if len(served) == 1 else ()).encode())  # the only name, or ""


def read_default_model(store: Path) -> str:
    """Return the name of the default model; "" if there is none."""
    with suppress(OSError, UnicodeDecodeError):
        return (store / DEFAULT_MODEL_FILE).read_text(encoding="utf-8")
    return ""


def read_overview(source: Path) -> Overview:
    """Read the overview in an aggregator's store. Hospitals are sorted by their last contact, newest first."""
    if not is_dir(source / "releases"):
        return Overview(missing=MODEL_ONLY_MESSAGE)
    try:
        content = json.loads((source / OVERVIEW_FILE).read_bytes())
        hospitals = {fields["name"]: Hospital(**fields) for fields in content["hospitals"]}
        last_contacts = _read_last_contacts(source)
        return Overview(
            {name: Reason(**fields) for name, fields in content["reasons"].items()},
            [
                replace(hospitals.get(name, Hospital(name)), seen=last_contacts.get(name))
                for name in dict.fromkeys([*last_contacts, *hospitals])
            ],
            [Version(**fields) for fields in content["versions"]],
            content.get("figures", {}),
            content.get("test_sets", {}),
            content.get("descriptions", {}),
            {name: Progress(**fields) for name, fields in content.get("progress", {}).items()},
            content.get("generations", {}),
            alive=_last_heartbeat(source),
            certificates=CertificateExpiry.read(source),
        )
    except PermissionError:
        return Overview(missing=FORBIDDEN_MESSAGE)
    except OSError:
        return Overview(missing=NO_OVERVIEW_MESSAGE)
    except ValueError, TypeError, KeyError, AttributeError:
        return Overview(missing=UNREADABLE_MESSAGE)


def _read_last_contacts(store: Path) -> dict[str, str]:
    """Return each hospital's last contact as text, newest first.

    That time is the modification time of its file in `seen`. It is 0 for hospitals that are denied access, which are
    omitted.
    """
    times = sorted(((time, name) for name, time in read_last_contacts(store / "seen").items()), reverse=True)
    return {name: format_time(datetime.fromtimestamp(time, UTC)) for time, name in times}


def format_time(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M}"
