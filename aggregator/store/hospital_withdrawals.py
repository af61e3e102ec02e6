"""The store's copy of each hospital's `WithdrawalRecords`. Backups never roll these files back.

    withdrawn/hospital.<hospital>.<name>.<base>    an empty file: a withdrawal from a base model, or from `all`
    withdrawn/rejoin.<hospital>.<name>.<base>      an empty file: a rejoin that names this withdrawal

Tests: tests/aggregator/receiver/test_withdrawals.py.
"""

from functools import partial
from pathlib import Path

from datavector.errors import NotRejoined, QuotaExceeded
from datavector.utils.disk_reserve import with_reserve
from datavector.utils.fs import atomic_write
from datavector.utils.paths import glob
from datavector.wire.withdrawals import Decision, WithdrawalRecords

MAX_RECORDS = 2_000  # per hospital, since each poll carries them; a person's command adds one


def read_withdrawals(store: Path, hospital: str) -> WithdrawalRecords:
    return WithdrawalRecords(_read(store, "hospital", hospital), _read(store, "rejoin", hospital))


def save_withdrawals(store: Path, hospital: str, records: WithdrawalRecords) -> None:
    """Add what is new in `records`. Rejoins come first, so that a crash revives no withdrawal that was lifted."""
    stored = read_withdrawals(store, hospital)
    new = records - stored
    if len(stored) + len(new) > MAX_RECORDS:
        raise QuotaExceeded(f"{hospital!r} has too many withdrawals and rejoins", remedy="tell the aggregator's team")
    for kind, decisions in (("rejoin", new.rejoins), ("hospital", new.withdrawals)):
        for name, base in decisions:
            path = store / "withdrawn" / f"{kind}.{hospital}.{name}.{base.removeprefix('sha256:') or 'all'}"
            with_reserve(store, partial(_create, path))


def require_taking_part(store: Path, hospital: str, base_digest: str) -> None:
    """Raise NotRejoined while a withdrawal of the hospital stands for this base model."""
    if standing := read_withdrawals(store, hospital).standing(base_digest):
        raise NotRejoined(
            f"{hospital!r} has withdrawn (withdrawal {min(standing).name}), so the aggregator takes nothing from it",
            remedy="to take part again, run `datavector rejoin` with DataVector 0.24.0 or newer",
        )


def _read(store: Path, kind: str, hospital: str) -> frozenset[Decision]:
    suffixes = (path.name.split(".")[-2:] for path in glob(store, f"withdrawn/{kind}.{hospital}.*"))
    return frozenset(Decision(name, "" if base == "all" else f"sha256:{base}") for name, base in suffixes)


def _create(path: Path) -> None:
    with atomic_write(path, mode=0o600):
        pass
