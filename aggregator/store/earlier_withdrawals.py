"""The step of `migrations` that finds the hospitals which had withdrawn before withdrawals had names.

Such a store has only a record for each withdrawn vector, and one for all results if the hospital withdrew from all
base models. A hospital that has uploaded since counts as rejoined. One that has rejoined without uploading says so
itself, as its agent repeats the rejoin.

Tests: tests/aggregator/receiver/test_withdrawals.py.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime

from aggregator.resources.common import UNIX_EPOCH
from aggregator.store.files import Store
from aggregator.store.hospital_withdrawals import read_withdrawals, save_withdrawals
from aggregator.store.inbox import Inbox, View
from aggregator.store.result_withdrawals import ALL_VERSIONS, ResultWithdrawals
from datavector.errors import UsageError
from datavector.wire.withdrawals import EARLIER, Decision, WithdrawalRecords


def name_earlier_withdrawals(store: Store) -> None:
    view = View()
    with suppress(FileNotFoundError, ValueError):
        view = View.read(store.root)
    for hospital in store.hospitals() | {record.hospital for record in Inbox(store.root).withdrawn().values()}:
        # An old backup is restored together with all later records, which are complete.
        has_names = any(name != EARLIER for name, _ in read_withdrawals(store.root, hospital).withdrawals)
        if not has_names:
            save_withdrawals(store.root, hospital, _infer_records(store, view, hospital))


def _infer_records(store: Store, view: View, hospital: str) -> WithdrawalRecords:
    inbox = Inbox(store.root)
    erasures = [erasure for erasure in inbox.scheduled() if erasure.hospital == hospital]
    erased = {digest for erasure in erasures for _, digest in erasure.vectors}
    left_all_ns = ResultWithdrawals(store.root).last_time(hospital, ALL_VERSIONS)
    left_at = {"": datetime.fromtimestamp(left_all_ns / 1e9, UTC)} if left_all_ns >= 0 else {}  # by scope
    for digest, record in sorted(inbox.withdrawn().items(), key=lambda item: item[1].withdrawn_at):
        is_later = record.withdrawn_at > left_at.get("", UNIX_EPOCH)
        if record.hospital == hospital and digest not in erased and is_later:
            left_at[record.base_model_ref] = record.withdrawn_at
    if not left_at:
        return WithdrawalRecords()

    in_force = set(_bases_in_force(store, view, hospital))
    standing = set()
    for scope, time in left_at.items():
        # An erasure, or a withdrawal from one base model, may have taken what was uploaded since.
        later_erasures = (erasure for erasure in erasures if erasure.requested_at > time)
        uploaded = in_force.union(*(erasure.bases for erasure in later_erasures if erasure.vectors or erasure.results))
        uploaded |= left_at.keys() - {"", scope}
        if not any(Decision(EARLIER, base).overlaps(scope) for base in uploaded):
            standing.add(scope)
    if standing and not in_force:  # the first releases did not record that a withdrawal was from all base models
        standing = {""}
    rejoined = in_force if standing else {""}
    return WithdrawalRecords(
        withdrawals=frozenset(Decision(EARLIER, scope) for scope in standing),
        rejoins=frozenset(Decision(EARLIER, scope) for scope in rejoined),
    )


def _bases_in_force(store: Store, view: View, hospital: str) -> Iterator[str]:
    """Yield the base model of each of the hospital's uploads that is not withdrawn; "" where it is not known."""
    inbox = Inbox(store.root)
    vectors = [*view.vectors]
    for name in inbox.names():
        with suppress(UsageError):
            vectors.append(inbox.read(name))
    base_by_digest = {f"sha256:{sha256}": "" for sender, sha256 in store.blobs() if sender == hospital}
    for version in view.versions:
        sources = (source for source in version.sources if source.hospital == hospital)
        base_by_digest |= {source.digest: version.spec.base_model_ref for source in sources}
    for spec in (vector.spec for vector in vectors if vector.spec.hospital == hospital):
        base_by_digest[spec.artifact.digest] = spec.base_model_ref
    withdrawn = inbox.withdrawn()
    yield from (base for digest, base in base_by_digest.items() if digest not in withdrawn)
    base_by_version = {version.name: version.spec.base_model_ref for version in view.versions}
    for name in ResultWithdrawals(store.root).versions_with_results(hospital):
        yield base_by_version.get(name, "")
