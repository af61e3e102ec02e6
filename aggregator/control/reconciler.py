"""The reconciliation: looks, decides and acts until only waiting is left, then publishes what there is."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime, timedelta

from aggregator.control.actions import Action, Save, WakeAt
from aggregator.control.executor import TellAbout, carry_out, log_event
from aggregator.control.garbage_collection import collect_garbage
from aggregator.control.job_runner import Jobs
from aggregator.control.metrics import ReconcileMetrics
from aggregator.control.planner import OBJECTS, STORE, decide
from aggregator.control.publishing import show
from aggregator.control.registry import Registry
from aggregator.control.resource_recovery import ObjectNames, lost, missing
from aggregator.control.retention import expired
from aggregator.control.revocation import revocations, taken_back
from aggregator.control.snapshot import Snapshot, look
from aggregator.control.status import exposure_warning, policy_fault, policy_state, same_readiness
from aggregator.control.status_overview import summarise
from aggregator.resources.common import LONG_AGO, Said, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import Phase, served_by_policy
from aggregator.store.disk_reserve import keep_reserve
from aggregator.store.files import Store
from aggregator.store.inbox import VIEW, Inbox, View, Withdrawal, in_force
from datavector.errors import ApiConflict, ApiRejected, ApiUnavailable, DataVectorError, ObjectsLost, StoreMissing
from datavector.serving.status_overview import note_alive, note_usual, was_silent
from datavector.utils.log import LogFields

log = logging.getLogger(__name__)

LOOKS = 100  # of one round, after which something must be wrong
PAUSE = timedelta(seconds=10)  # after a full disk or the like
GRACE = timedelta(days=1)  # for files without an object
COLLECT_EVERY = timedelta(minutes=10)

Faults = dict[str, Exception]  # of a round, by what each concerns: a part of `decide`, a policy, or an object


@dataclass(eq=False)
class Reconciler:
    """Keeps the aggregation site as its objects say: `await Reconciler(store, registry, jobs).run()`.

    Attributes:
        on_settled: called at the end of each round with the last snapshot, and by policy what it waits for.
        tell: called for every step that a person wants to see.
        poll: how often to look for visits of hospitals, if another process stores them.
        grace: how long files without an object are kept.
        quiet: the pause after the last of several deletions, before lost objects are made again. A round waits for it.
        guard: what policies say of the deny list; empty if there is none.
    """

    store: Store
    registry: Registry
    jobs: Jobs
    on_settled: Callable[[Snapshot, dict[str, str]], None] = lambda *_: None
    _: KW_ONLY
    tell: TellAbout = log_event
    metrics: ReconcileMetrics = field(default_factory=ReconcileMetrics)
    poll: timedelta | None = None
    grace: timedelta = GRACE
    quiet: timedelta = timedelta()
    guard: Callable[[], Said] = dict

    def __post_init__(self) -> None:
        self._changed = asyncio.Event()
        self._inbox = Inbox(self.store.root)
        self._seen = Snapshot()
        self._view: View | None = None
        self._gone: ObjectNames = frozenset()
        self._gone_at = 0.0
        self._collect_at = LONG_AGO
        self._logged: dict[str, datetime] = {}
        self._exposure_warnings: set[tuple[str, str]] = set()  # policy and text, as logged
        if was_silent(self.store.root):
            self.store.note_return()

    def wake(self) -> None:
        """Asks for another look soon, since something has changed."""
        self._changed.set()

    async def run(self, *, in_thread: bool = False, coalesce: float = 0) -> None:
        """Reconciles until cancelled.

        Args:
            in_thread: true if rounds are to run beside the event loop, since they wait for a network.
            coalesce: seconds that the first of several changes waits for the others.
        """
        while True:
            self._changed.clear()
            try:
                next_time = await asyncio.to_thread(self.reconcile) if in_thread else self.reconcile()
            except Exception as error:  # withdrawals must still arrive, so nothing here ends the receiver
                self._log_fault(error)
                next_time = utc_now() + PAUSE
            timeout = max((next_time - utc_now()).total_seconds(), 0.0)
            try:
                async with asyncio.timeout(timeout):  # wait_for of Python 3.11 may lose a cancellation
                    await self._changed.wait()
            except TimeoutError:
                continue
            await asyncio.sleep(coalesce)

    def reconcile(self) -> datetime:
        """Does one round: looks, decides and acts until settled. A fault stops what it concerns; all else goes on.

        Returns:
            The time at which to look again though nothing has changed.
        """
        with self.metrics.round() as faults:
            with _noted(faults, "an older outbox"):
                self._inbox.take_over_outbox(utc_now())
            seen = self._look(faults)
            if STORE not in faults:
                kept = self._last_view()
                if self._are_going(missing(kept, seen)):
                    return utc_now() + self.quiet
                if self._bring_back(kept, seen, faults):
                    seen = self._look(faults)
            if STORE not in faults and self._take_in(seen, faults):
                seen = self._look(faults)
            for _ in range(LOOKS):
                parts = decide(seen, utc_now(), failed=faults)
                if all(isinstance(action, WakeAt) for actions in parts.values() for action in actions):
                    return self._settle(seen, parts, faults)
                for name, actions in parts.items():
                    self._act(name, actions, faults)
                seen = self._look(faults)
            raise RuntimeError(f"still not settled after {LOOKS} looks: {parts}")

    def publish(self, seen: Snapshot | None = None) -> None:
        """Writes the view for the receiver, and shows the releases. Vectors that have an object now leave the inbox.

        Then it writes the overview for people, or notes that it is up to date.

        Args:
            seen: the present snapshot, if the caller has just looked.
        """
        if seen is None:
            faults: Faults = {}
            seen = self._look(faults)
            if STORE in faults:  # nothing may be written where the volume should be
                return
        if self._are_going(missing(self._last_view(), seen)):  # while this round ran: the next one tells why
            self.wake()
            return
        policies = tuple(_with_reference(policy, seen.reference(policy)) for policy in seen.policies)
        view = View(policies=policies, vectors=tuple(seen.vectors), versions=tuple(seen.versions))
        if changed := view != self._view:
            view.write(self.store.root)
        show(view.versions, self.store)
        if arrived := self._inbox.names():
            for name in arrived & {vector.name for vector in seen.vectors}:
                self._inbox.remove(name)
        if changed:  # last, since nothing depends on it
            summarise(view, seen.worlds, utc_now()).write(self.store.root)
            names = [policy.name for policy in view.policies]
            note_usual(self.store.root, names, served_by_policy(view.versions).keys())
            self._view = view
        else:
            note_alive(self.store.root)

    # --- Parts of a round

    def _look(self, faults: Faults) -> Snapshot:
        """A new snapshot. If the store is missing before or after, nothing must be concluded from it."""
        was_on_hold = self._seen.restore.on_hold
        self._check_store(faults)  # a restore may end during the look
        self._seen = look(self.store, self.registry, self.jobs, self._inbox, before=self._seen)
        faults |= self._seen.unreadable
        self._check_store(faults)
        if self._seen.restore.on_hold and not was_on_hold:
            self._view = None  # the restored one counts
        return self._seen

    def _check_store(self, faults: Faults) -> None:
        try:
            self.store.check()
        except StoreMissing as error:
            faults[STORE] = error

    def _last_view(self) -> View:
        """The view that was written last, maybe by an earlier process; an empty one if there is none to be read."""
        if self._view is None:
            with suppress(FileNotFoundError, ValueError):
                return View.read(self.store.root)
        return self._view or View()

    def _are_going(self, gone: ObjectNames) -> bool:
        """True while objects go one after the other, as when somebody deletes their definitions."""
        if gone != self._gone:
            self._gone, self._gone_at = gone, time.monotonic()
        return bool(gone) and time.monotonic() - self._gone_at < self.quiet.total_seconds()

    def _bring_back(self, kept: View, seen: Snapshot, faults: Faults) -> bool:
        """Makes lost objects again. While that fails, only withdrawals count: clients get no model with such a vector.

        Returns:
            True if there was anything to bring back.
        """
        found, back = lost(kept, seen) if self.registry.complete() else [], 0
        try:
            for each in found:
                try:
                    added = self.registry.add(each)
                    self.registry.save(each.model_copy(update={"metadata": added.metadata}))
                except ApiRejected as error:  # for good, and the others are wanted
                    faults[f"the object of {each.name}"] = error
                    continue
                back += 1
                if isinstance(each, DataVector):
                    self.store.note_return()
                else:
                    self.tell(added, "BroughtBack", "its object or its status was gone, and is there again as it was")
        except DataVectorError as error:
            faults[STORE] = ObjectsLost(len(found), error)
            withdrawn = in_force(self._inbox.withdrawn(), kept.vectors, kept.versions)
            revoked = {each.name for each in revocations(withdrawn, kept.versions, utc_now())}
            show([each for each in kept.versions if each.name not in revoked], self.store)
        else:
            if back:
                log.warning("%d objects were gone, and are there again as %s had them", back, VIEW)
        return bool(found)

    def _take_in(self, seen: Snapshot, faults: Faults) -> bool:
        """Makes objects of the vectors that have arrived. Records each withdrawal both in an object and in the store.

        So a withdrawn vector stays withdrawn, whatever becomes of its object.

        Returns:
            True if there was anything to take in.
        """
        arrived = sorted(self._inbox.names())
        try:
            for name in arrived:
                with _noted(faults, name):
                    vector = self._inbox.read(name)
                    withdrawal = self._inbox.withdrawal(vector.spec.hospital, vector.spec.artifact.digest)
                    self.registry.add(taken_back(vector, withdrawal.withdrawn_at) if withdrawal else vector)
            for vector in seen.unrecorded:
                with _noted(faults, vector.name):
                    if vector.granted:
                        self.registry.withdraw(vector)
                    else:
                        self._inbox.withdraw(Withdrawal.of(vector, utc_now()))
                        about = {"hospital": vector.spec.hospital, "method": "Withdraw", "vectors": vector.name}
                        log.info(LogFields({**about, "outcome": "done", "by": "the object's consent"}))
        except ApiUnavailable as error:
            faults["what has arrived"] = error
        return bool(arrived or seen.unrecorded)

    def _act(self, name: str, actions: list[Action], faults: Faults) -> None:
        """Carries out a part of what was decided, up to its first fault."""
        try:
            for action in actions:
                carry_out(action, self.store, self.registry, self.jobs, self.tell)
        except ApiConflict as error:  # the next look shows the newer state
            log.debug("%s: %s", name, error)
        except Exception as error:
            faults[name] = error

    def _settle(self, seen: Snapshot, waits: Mapping[str, list[Action]], faults: Faults) -> datetime:
        """Ends a round: writes what each policy waits for, logs what went wrong, and cleans up if that is due.

        Returns:
            As `reconcile`.
        """
        now = utc_now()
        states = [self._state(policy, seen, faults, now) for policy in seen.policies]
        changed = [(state, policy) for state, policy in zip(states, seen.policies, strict=True) if state is not policy]
        for state, policy in changed:
            save = Save(state, told=same_readiness(policy, state))
            try:
                carry_out(save, self.store, self.registry, self.jobs, self.tell)
            except ApiConflict:
                self.wake()
            except DataVectorError as error:
                faults[state.name] = error
        for fault in faults.values():
            self._log_fault(fault)
        self._warn_of_exposure(seen)
        self.metrics.waiting(seen.worlds.values(), states, now)
        self.on_settled(seen, {state.name: state.status.waiting_for for state in states})
        if STORE in faults:
            return now + PAUSE
        removed = not faults and now >= self._collect_at and self.registry.complete() and self._clean_up(seen, now)
        self.publish(None if changed or removed else seen)
        return self._next_time(seen, waits, faults)

    def _warn_of_exposure(self, seen: Snapshot) -> None:
        """Warn of each policy whose method reveals single hospitals: at the start, and when its method changes."""
        warnings = {(name, warning) for name, world in seen.worlds.items() if (warning := exposure_warning(world))}
        for name, warning in sorted(warnings - self._exposure_warnings):
            log.warning("%s: %s", name, warning)
        self._exposure_warnings = warnings

    def _state(self, policy: MergePolicy, seen: Snapshot, faults: Faults, now: datetime) -> MergePolicy:
        """A policy whose status says what it waits for, or which fault stops it."""
        for part in (policy.name, OBJECTS, STORE):
            if part in faults:
                return policy_fault(policy, faults[part], now)
        return policy_state(seen.worlds[policy.name], now, self.guard(), seen.restore)

    def _clean_up(self, seen: Snapshot, now: datetime) -> bool:
        """Removes files that no object names, and objects that have ended for long enough. Keeps room for withdrawals.

        Returns:
            True if objects were removed.
        """
        self._collect_at = now + min(COLLECT_EVERY, max(self.grace, timedelta(seconds=1)))
        for name in collect_garbage(self.store, seen.vectors, seen.versions, self.grace, now):
            log.info("%s: erased, as no object names it", name)
        keep_reserve(self.store.root)
        ended = expired(seen.policies, seen.versions, seen.vectors, on_disk=seen.on_disk, now=now)
        for resource in ended:
            self.registry.remove(resource)
            log.info("%s: its object is removed, as the policy says (retentionDays)", resource.name)
        return bool(ended)

    def _next_time(self, seen: Snapshot, waits: Mapping[str, list[Action]], faults: Faults) -> datetime:
        now = utc_now()
        times = [action.time for actions in waits.values() for action in actions if isinstance(action, WakeAt)]
        if faults:
            times.append(now + PAUSE)
        # There is always a next time: an alert tells of an operator without rounds.
        times.append(self._collect_at if self._collect_at > now else now + COLLECT_EVERY)
        if look_at := self.jobs.next_look():
            times.append(look_at)
        without_file = any(vector.granted and not vector.status.stored_at for vector in seen.unsettled)
        quarantined = any(vectors.quarantined for vectors in seen.by_base.values())
        waiting = any(world.base is None or world.full or world.at_gate for world in seen.worlds.values())
        if without_file or quarantined or waiting or seen.restore.on_hold or seen.restore.unconfirmed:
            # Nothing wakes this when a file has come or gone, and not always when a person has accepted or approved.
            times.append(now + (self.poll or PAUSE))
        if self.poll and any(version.status.phase is Phase.READY for version in seen.versions):
            times.append(now + self.poll)  # a hospital may have come by
        return min(times)

    def _log_fault(self, error: Exception) -> None:
        """Logs a fault. The same fault is logged again only after about a PAUSE, when its work was tried again."""
        now, foreseen = utc_now(), isinstance(error, (DataVectorError, OSError))
        if now - self._logged.get(str(error), LONG_AGO) >= 0.9 * PAUSE:
            self._logged = {text: at for text, at in self._logged.items() if now - at < PAUSE} | {str(error): now}
            log.error("%s; trying again in %d seconds", error, PAUSE.seconds, exc_info=None if foreseen else error)


@contextmanager
def _noted(faults: Faults, vector: str) -> Iterator[None]:
    """Notes an error over one vector, so that it holds up no other vector. An outage of the API does."""
    try:
        yield
    except ApiUnavailable:
        raise
    except Exception as error:
        faults[f"the object of {vector}"] = error


def _with_reference(policy: MergePolicy, reference: str) -> MergePolicy:
    return policy.model_copy(update={"spec": policy.spec.model_copy(update={"base_model_ref": reference})})
