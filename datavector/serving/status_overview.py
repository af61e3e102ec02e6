"""What an aggregation site tells people of its models: a file in its store, for the page of `datavector serve --web`.

The page's process may see no hospital's vectors. It sees three folders of the store: `overview`, `releases` and `seen`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from datavector.utils.fs import atomic_write, write_json

OVERVIEW = "overview/site.json"
USUAL = "overview/usual"  # holds the name of the policy whose model programs mean that name none
READY = "Ready"  # phase of the versions that have a release
ALONE = "This server has the model alone. The aggregation site knows why there is no newer one, and who takes part."
_UNKNOWN = "so this page cannot say why there is no newer model, and who takes part"
UNTOLD = f"The store has no {OVERVIEW}, {_UNKNOWN}. Aggregators write it from version 0.3.0 on, when they start."
FORBIDDEN = (
    f"This server may not read {OVERVIEW}, {_UNKNOWN}. "
    "Let its user read the folders overview, releases and seen of the store."
)
UNREADABLE = f"{OVERVIEW} cannot be read, {_UNKNOWN}. Bring this server to the version of the aggregator."
LONGEST_SILENCE = timedelta(minutes=20)  # an aggregator at work notes that at least every 10 minutes


@dataclass(frozen=True)
class Reason:
    """The reason why a model has no newer version.

    Attributes:
        kind: good, warn or bad, as for a box of `parts.html`.
    """

    kind: str
    title: str
    text: str


@dataclass(frozen=True)
class Hospital:
    """A hospital.

    Attributes:
        taught: its part in the served models, as text; "" for none.
        note: what else there is to say.
        seen: the time of its last call, as text; None if that is unknown. It is not in the file, but in `seen`.
    """

    name: str
    taught: str = ""
    note: str = "has sent nothing yet"
    seen: str | None = None


@dataclass(frozen=True)
class Version:
    """A version of a model.

    Attributes:
        since: the time when it became Ready, or was begun, as text.
        reached: its balanced accuracy, and where; "" if nobody has tried it.
        note: why it stands where it stands.
    """

    name: str
    phase: str
    since: str
    reached: str = ""
    note: str = ""


@dataclass(frozen=True)
class Overview:
    """What a site tells.

    Attributes:
        reasons: by the model's name.
        versions: newest first.
        figures: the balanced accuracy of those that were tried, and half the width of its 95 % interval, by name.
        missing: a sentence about what is unknown; None if nothing is. It is not in the file.
        alive: the time at which the aggregator was last at work: that of the file.
    """

    reasons: Mapping[str, Reason] = field(default_factory=dict)
    hospitals: Sequence[Hospital] = ()
    versions: Sequence[Version] = ()
    figures: Mapping[str, Sequence[float]] = field(default_factory=dict)
    missing: str | None = None
    alive: datetime | None = None

    @property
    def silent(self) -> bool:
        """True if the aggregator has probably stopped."""
        return self.alive is not None and _is_long_ago(self.alive)

    def write(self, store: Path) -> None:
        known = asdict(self, dict_factory=lambda fields: {name: value for name, value in fields if value is not None})
        write_json(store / OVERVIEW, known, mode=0o600)


def note_alive(store: Path) -> None:
    """Notes that the aggregator is at work, and that its overview is up to date: the file gets the present time."""
    with suppress(OSError):
        os.utime(store / OVERVIEW)


def was_silent(store: Path) -> bool:
    """True if no aggregator has been at work on a store for long: it was stopped, or the store is an older copy."""
    with suppress(FileNotFoundError):
        return _is_long_ago(_alive(store))
    return False


def _alive(store: Path) -> datetime:
    return datetime.fromtimestamp((store / OVERVIEW).stat().st_mtime, UTC)


def _is_long_ago(alive: datetime) -> bool:
    return datetime.now(UTC) - alive > LONGEST_SILENCE


def note_usual(store: Path, policies: Collection[str], served: Collection[str]) -> None:
    """Notes which model programs mean that name none: the one that was served alone, while its policy is there.

    So a second policy changes nothing for them, and while the first has no model, the other one does not answer them.

    Args:
        served: the policies that have a model now.
    """
    if read_usual(store) not in policies:
        with atomic_write(store / USUAL) as file:
            file.write("".join(served if len(served) == 1 else ()).encode())


def read_usual(store: Path) -> str:
    """The policy that `note_usual` has noted; "" if there is none."""
    with suppress(OSError, UnicodeDecodeError):
        return (store / USUAL).read_text(encoding="utf-8")
    return ""


def read_overview(source: Path) -> Overview:
    """What the site tells whose store this is. Hospitals come in the order of their last calls, newest first."""
    if not (source / "releases").is_dir():
        return Overview(missing=ALONE)
    try:
        told = json.loads((source / OVERVIEW).read_bytes())
        hospitals = {each["name"]: Hospital(**each) for each in told["hospitals"]}
        calls = _last_calls(source)
        return Overview(
            {name: Reason(**each) for name, each in told["reasons"].items()},
            [
                replace(hospitals.get(name, Hospital(name)), seen=calls.get(name))
                for name in dict.fromkeys([*calls, *hospitals])
            ],
            [Version(**each) for each in told["versions"]],
            told.get("figures", {}),
            alive=_alive(source),
        )
    except PermissionError:
        return Overview(missing=FORBIDDEN)
    except OSError:
        return Overview(missing=UNTOLD)
    except (ValueError, TypeError, KeyError, AttributeError):
        return Overview(missing=UNREADABLE)


def _last_calls(store: Path) -> dict[str, str]:
    """The time of each hospital's last call, as text, the newest first. One that is denied has the time 0, and none."""
    times = sorted(((path.stat().st_mtime, path.name) for path in (store / "seen").glob("*")), reverse=True)
    return {name: in_words(datetime.fromtimestamp(time, UTC)) for time, name in times if time}


def in_words(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M}"
