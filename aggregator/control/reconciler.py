"""The reconciliation loop: snapshot, plan and execute until only waiting is left, then publish the result.

Run by `cluster.controller` or `embedded.main`. Next, `planning.planner.plan_round` decides what is to be done.

Tests: tests/aggregator/embedded/test_reconciler.py, tests/aggregator/embedded/test_restore.py.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime, timedelta

from aggregator.control.executor import EventSink, StoreFiles, execute_action, log_event
from aggregator.control.garbage_collection import collect_garbage
from aggregator.control.job_runner import JobRunner
from aggregator.control.planning.actions import Action, DeleteVersionFiles, SaveStatus, WakeAt
from aggregator.control.planning.input_status import same_readiness
from aggregator.control.planning.planner import (
    MAX_PASSES_PER_ROUND,
    STATUS_SCOPE,
    STORE_SCOPE,
    plan_round,
    update_scope,
)
from aggregator.control.planning.retention import expired_resources
from aggregator.control.planning.revocation import mark_withdrawn, revoke_affected
from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.publishing import publish_releases
from aggregator.control.registry import Registry
from aggregator.control.resource_recovery import ResourceKeys, missing_resources, resources_to_restore
from aggregator.control.snapshot_reader import take_snapshot
from aggregator.control.status.metrics import ReconcileMetrics
from aggregator.control.status.overview import build_overview
from aggregator.control.status.policy_status import (
    exposure_warning,
    with_availability,
    with_policy_error,
    with_policy_status,
)
from aggregator.resources.common import UNIX_EPOCH, ConditionChanges, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import Phase, served_by_policy
from aggregator.store.files import NotMigrated, Store
from aggregator.store.inbox import VIEW_FILE, Inbox, View, Withdrawal, effective_withdrawals
from aggregator.store.result_withdrawals import ResultWithdrawals
from datavector.errors import (
    ApiConflict,
    ApiForbidden,
    ApiRejected,
    ApiUnavailable,
    DataVectorError,
    ObjectsLost,
    StoreMissing,
)
from datavector.status.overview import is_heartbeat_stale, record_default_model, record_heartbeat
from datavector.utils.disk_reserve import ensure_reserve
from datavector.utils.log import LogFields

logger = logging.getLogger(__name__)

RETRY_DELAY = timedelta(seconds=10)  # after an error such as a full disk
ORPHAN_GRACE_PERIOD = timedelta(days=1)
CLEANUP_INTERVAL = timedelta(minutes=10)
INBOX_SCOPE = "the inbox"
REJECTIONS = (ApiRejected, ApiForbidden)

ErrorsByScope = dict[str, Exception]
"""The errors of one round. `planner` defines scopes."""


@dataclass(eq=False)
class Reconciler:
    """Drives the aggregator towards what its resources specify: `await Reconciler(store, registry, jobs).run()`.

    Attributes:
        on_settled: Called at the end of each round with the last snapshot and each policy's `status.waitingFor`.
        on_event: Receives the events of resources.
        poll_interval: How often to check the store for what agents report, if another process writes it.
        orphan_grace_period: How long orphaned files are kept.
        deletion_quiet_period: How long no further resource must have been deleted before lost resources are restored.
        deny_list_condition: Returns the policies' condition about the deny list, or no condition if there is no list.
    """

    store: Store
    registry: Registry
    jobs: JobRunner
    on_settled: Callable[[Snapshot, dict[str, str]], None] = lambda *_: None
    _: KW_ONLY
    on_event: EventSink = log_event
    metrics: ReconcileMetrics = field(default_factory=ReconcileMetrics)
    poll_interval: timedelta | None = None
    orphan_grace_period: timedelta = ORPHAN_GRACE_PERIOD
    deletion_quiet_period: timedelta = timedelta()
    deny_list_condition: Callable[[], ConditionChanges] = dict

    def __post_init__(self) -> None:
        self._changed = asyncio.Event()
        self._inbox = Inbox(self.store.root)
        self._snapshot = Snapshot()
        self._view: View | None = None
        self._view_mtime_ns = 0  # of the file that this process wrote last
        self._missing: ResourceKeys = frozenset()
        self._missing_changed_at = 0.0  # monotonic clock
        self._next_cleanup_at = UNIX_EPOCH
        self._error_logged_at: dict[str, datetime] = {}  # by error message
        self._exposure_warnings: set[tuple[str, str]] = set()  # (policy, warning), as logged
        if is_heartbeat_stale(self.store.root):  # after a long outage, hospitals get time to resend withdrawals
            self.store.mark_recovered()

    def wake(self) -> None:
        """Request another round, because something has changed."""
        self._changed.set()

    async def run(self, *, in_thread: bool = False, coalesce: float = 0) -> None:
        """Reconcile until cancelled.

        Args:
            in_thread: Run rounds in a worker thread, for a registry that blocks on the network.
            coalesce: Seconds to wait after a wake-up, so that one round handles a burst of changes.
        """
        while True:
            self._changed.clear()
            try:
                next_round_at = await asyncio.to_thread(self.reconcile) if in_thread else self.reconcile()
            except Exception as error:  # never stop the process: its receiver must keep accepting withdrawals
                self._log_error(error)
                next_round_at = utc_now() + RETRY_DELAY
            timeout = max((next_round_at - utc_now()).total_seconds(), 0.0)
            try:
                async with asyncio.timeout(timeout):
                    await self._changed.wait()
            except TimeoutError:
                continue
            await asyncio.sleep(coalesce)

    def reconcile(self) -> datetime:
        """Run one round: snapshot, plan and execute until only waiting is left.

        Returns:
            When the next round is due if nothing changes.
        """
        with self.metrics.measure_round() as errors:
            with suppress(ApiUnavailable), _isolate_errors(errors, "of an altered write"):
                self.registry.check_altered_writes()
            snapshot = self._take_snapshot(errors)
            if STORE_SCOPE not in errors:
                last_view = self._last_view()
                if self._is_deletion_in_progress(missing_resources(last_view, snapshot)):
                    return utc_now() + self.deletion_quiet_period
                if self._restore_lost_resources(last_view, snapshot, errors):
                    snapshot = self._take_snapshot(errors)
            if STORE_SCOPE not in errors and self._ingest_inbox(snapshot, errors):
                snapshot = self._take_snapshot(errors)
            for _ in range(MAX_PASSES_PER_ROUND):
                plan = plan_round(snapshot, utc_now(), failed_scopes=errors)
                if all(isinstance(action, WakeAt) for actions in plan.values() for action in actions):
                    return self._finish_round(snapshot, plan, errors)
                self._publish_before_deletion(snapshot, plan)
                for scope, actions in plan.items():
                    self._execute_scope(scope, actions, errors)
                snapshot = self._take_snapshot(errors)
                if snapshot.unrecorded_withdrawals and STORE_SCOPE not in errors:  # as after an erasure
                    self._ingest_inbox(snapshot, errors)
                    snapshot = self._take_snapshot(errors)
            raise RuntimeError(f"still not settled after {MAX_PASSES_PER_ROUND} passes: {plan}")

    def publish(self, snapshot: Snapshot | None = None) -> None:
        """Write the receiver's view, the release symlinks and the status overview. Drop the inbox's registered vectors.

        Args:
            snapshot: A current snapshot, if the caller has one.
        """
        if snapshot is None:
            errors: ErrorsByScope = {}
            snapshot = self._take_snapshot(errors)
            if STORE_SCOPE in errors:  # never write into the mount point of a missing volume
                return
        if self._is_deletion_in_progress(missing_resources(self._last_view(), snapshot)):
            self.wake()  # resources were deleted during this round; the next round deals with them
            return
        policies = tuple(_with_base_ref(policy, snapshot.resolve_base_ref(policy)) for policy in snapshot.policies)
        view = View(policies=policies, vectors=tuple(snapshot.vectors), versions=tuple(snapshot.versions))
        has_changed = view != self._view
        if has_changed:
            self._write_view(view)
        publish_releases(view.versions, self.store, snapshot.hold)
        inbox_names = self._inbox.names()
        if inbox_names:
            for name in inbox_names & {vector.name for vector in snapshot.vectors}:
                self._inbox.remove(name)
        if has_changed:  # the overview comes last, because nothing depends on it
            build_overview(view, snapshot.bases).write(self.store.root)
            policy_names = [policy.name for policy in view.policies]
            record_default_model(self.store.root, policy_names, served_by_policy(view.versions).keys())
            self._view = view
        else:
            record_heartbeat(self.store.root)

    # --- Steps of a round

    def _take_snapshot(self, errors: ErrorsByScope) -> Snapshot:
        """Take a snapshot. If the store is missing before or after, record an error, so that nothing acts on it."""
        self._check_store(errors)  # a restore may finish while the snapshot is taken
        self._snapshot = take_snapshot(self.store, self.registry, self.jobs, self._inbox, previous=self._snapshot)
        errors |= self._snapshot.unreadable
        self._check_store(errors)
        with suppress(OSError):
            if (self.store.root / VIEW_FILE).stat().st_mtime_ns != self._view_mtime_ns:
                self._view = None  # after a restore, the view from the backup replaces the cached one
        return self._snapshot

    def _check_store(self, errors: ErrorsByScope) -> None:
        try:
            self.store.check()
            if not self.store.is_migrated():
                raise NotMigrated(self.store.root)
        except StoreMissing as error:
            errors[STORE_SCOPE] = error

    def _write_view(self, view: View) -> None:
        view.write(self.store.root)
        self._view_mtime_ns = (self.store.root / VIEW_FILE).stat().st_mtime_ns

    def _last_view(self) -> View:
        """Return the view that this or an earlier process wrote last, or an empty view if none can be read."""
        if self._view is None:
            with suppress(FileNotFoundError, ValueError):
                return View.read(self.store.root)
        return self._view or View()

    def _is_deletion_in_progress(self, missing: ResourceKeys) -> bool:
        """Whether resources are still disappearing one by one, as they do when their CRDs are deleted."""
        if missing != self._missing:
            self._missing = missing
            self._missing_changed_at = time.monotonic()
        return (
            bool(missing) and time.monotonic() - self._missing_changed_at < self.deletion_quiet_period.total_seconds()
        )

    def _restore_lost_resources(self, last_view: View, snapshot: Snapshot, errors: ErrorsByScope) -> bool:
        """Recreate accidentally lost resources from the last view, and return whether there were any.

        While that fails, the view is kept for the next attempt, and no model is built from the remaining resources.
        Withdrawals are still enforced: a release with a withdrawn vector is no longer served.
        """
        lost = resources_to_restore(last_view, snapshot) if self.registry.is_complete() else []
        restored_count = 0
        failure: DataVectorError | None = None
        try:
            for resource in lost:
                try:
                    created = self.registry.add(resource)
                    self.registry.save(resource.model_copy(update={"metadata": created.metadata}))
                except ApiRejected as error:  # it concerns only this resource
                    failure = error
                    continue
                restored_count += 1
                if not isinstance(resource, DataVector):
                    self.on_event(created, "BroughtBack", "the resource or its status was lost, and has been restored")
        except DataVectorError as error:
            failure = error
        if failure:
            errors[STORE_SCOPE] = ObjectsLost(len(lost) - restored_count, failure)
            with suppress(ApiUnavailable):
                self._record_withdrawals(snapshot, errors)
            withdrawn = effective_withdrawals(self._inbox.withdrawn(), last_view.vectors, last_view.versions)
            affected = revoke_affected(withdrawn, last_view.versions, utc_now(), self._inbox.erased_results())
            revoked = {version.name for version in affected}
            revoked |= {version.name for version in snapshot.versions if version.status.phase is Phase.REVOKED}
            remaining = [version for version in last_view.versions if version.name not in revoked]
            publish_releases(remaining, self.store, snapshot.hold)
        if restored_count:
            logger.warning("%d resources were lost, and have been restored from %s", restored_count, VIEW_FILE)
        return bool(lost)

    def _ingest_inbox(self, snapshot: Snapshot, errors: ErrorsByScope) -> bool:
        """Create resources for uploaded vectors and record withdrawals. Return whether there was anything to do.

        A hospital's withdrawal of consent is recorded both in the vector's resource and in the store, so that it
        survives the loss of the resource.
        """
        with _isolate_errors(errors, "withdrawals"):
            self._inbox.rewrite_lost_withdrawals()
        uploaded = sorted(self._inbox.names())
        try:
            for name in uploaded:
                with _isolate_errors(errors, name):
                    vector = self._inbox.read(name)
                    withdrawal = self._inbox.withdrawal(vector.spec.hospital, vector.spec.artifact.digest)
                    self.registry.add(mark_withdrawn(vector, withdrawal.withdrawn_at) if withdrawal else vector)
            self._record_withdrawals(snapshot, errors)
        except ApiUnavailable as error:
            errors[INBOX_SCOPE] = error  # a webhook that is down may block only these writes
        return bool(uploaded or snapshot.unrecorded_withdrawals)

    def _record_withdrawals(self, snapshot: Snapshot, errors: ErrorsByScope) -> None:
        """Copy the withdrawals that only the store or only the registry has to the other."""
        members = {vector.spec.hospital for vector in snapshot.vectors if vector.has_consent}
        for vector in snapshot.unrecorded_withdrawals:
            with _isolate_errors(errors, vector.name):
                if vector.has_consent:
                    self.registry.withdraw(vector)
                else:
                    if vector.spec.hospital not in members:  # an administrator has withdrawn its last vector
                        ResultWithdrawals(self.store.root).record(vector.spec.hospital)
                    self._inbox.withdraw(Withdrawal.from_vector(vector, utc_now()))
                    call = {"hospital": vector.spec.hospital, "method": "Withdraw", "vectors": vector.name}
                    logger.info(LogFields({**call, "outcome": "done", "by": "the object's consent"}))

    def _publish_before_deletion(self, snapshot: Snapshot, plan: Mapping[str, list[Action]]) -> None:
        """Rewrite the view's versions and the symlinks, if the plan deletes a version that the view shows as Ready.

        A receiver in another process would otherwise find no files for its newest version until the round ends, and
        tell hospitals that there is no new release. A server would find its symlink dangling, and serve nothing.
        The rest of the view waits for the policies' new status.
        """
        deleted = {
            action.version for actions in plan.values() for action in actions if isinstance(action, DeleteVersionFiles)
        }
        if not deleted:
            return
        view = self._last_view()
        if not any(version.name in deleted and version.status.phase is Phase.READY for version in view.versions):
            return
        # A version whose resource was lost stays in the view, from which it is restored.
        versions = {version.name: version for version in (*view.versions, *snapshot.versions)}
        with suppress(DataVectorError, OSError):  # a full disk must not prevent a deletion; `publish` reports it
            self._write_view(view.model_copy(update={"versions": tuple(versions.values())}))
            publish_releases(snapshot.versions, self.store, snapshot.hold)

    def _execute_scope(self, scope: str, actions: list[Action], errors: ErrorsByScope) -> None:
        """Execute the actions of one scope, up to the first error."""
        try:
            for action in actions:
                execute_action(action, StoreFiles(self.store), self.registry, self.jobs, self.on_event, utc_now())
        except ApiConflict as error:  # the next snapshot has the newer state
            logger.debug("%s: %s", scope, error)
        except Exception as error:
            errors[scope] = error

    def _finish_round(self, snapshot: Snapshot, plan: Mapping[str, list[Action]], errors: ErrorsByScope) -> datetime:
        """Clean up if due, write the policies' status, log errors, and publish. Return when the next round is due."""
        now = utc_now()
        has_removed_resources = False
        if not errors and now >= self._next_cleanup_at and self.registry.is_complete():
            try:
                has_removed_resources = self._clean_up(snapshot, now)
            except (DataVectorError, OSError) as error:
                errors["the cleanup"] = error
                if isinstance(error, REJECTIONS):  # repeat it in every round, so that the alert fires
                    self._next_cleanup_at = now
        policies = [self._with_current_status(policy, snapshot, errors, now) for policy in snapshot.policies]
        changes = [(old, new) for old, new in zip(snapshot.policies, policies, strict=True) if new is not old]
        for old, new in changes:
            save = SaveStatus(new, is_silent=same_readiness(old, new))
            try:
                execute_action(save, StoreFiles(self.store), self.registry, self.jobs, self.on_event, utc_now())
            except ApiConflict:
                self.wake()
            except DataVectorError as error:
                errors[f"the status of {new.name}"] = error
                if isinstance(error, REJECTIONS):
                    self._report_rejected_status(new.name, error, now)
        for scope_error in errors.values():
            self._log_error(scope_error)
        self._warn_of_exposure(snapshot)
        self.metrics.set_policy_gauges(policies, snapshot.versions)
        self.on_settled(snapshot, {policy.name: policy.status.waiting_for for policy in policies})
        if STORE_SCOPE in errors:
            return now + RETRY_DELAY
        is_snapshot_stale = bool(changes) or has_removed_resources
        self.publish(None if is_snapshot_stale else snapshot)
        return self._next_round_time(snapshot, plan, errors)

    def _report_rejected_status(self, name: str, error: Exception, now: datetime) -> None:
        """Try to add only the error to a policy's stored status. Otherwise only the log and the metrics have it."""
        if policy := self.registry.by_name(MergePolicy).get(name):
            with suppress(DataVectorError):
                self.registry.save(with_policy_error(policy, error, now))

    def _warn_of_exposure(self, snapshot: Snapshot) -> None:
        """Warn of each policy whose merge method exposes individual vectors, at startup and after a change."""
        warnings = {
            (name, exposure_warning(state)) for name, state in snapshot.policy_states.items() if state.method_exposure
        }
        for name, warning in sorted(warnings - self._exposure_warnings):
            logger.warning("%s: %s", name, warning)
        self._exposure_warnings = warnings

    def _with_current_status(
        self, policy: MergePolicy, snapshot: Snapshot, errors: ErrorsByScope, now: datetime
    ) -> MergePolicy:
        """Return the policy with a status that says what it is waiting for, or which error blocks it."""
        # The store comes first: if it vanishes during a round, that causes the other errors.
        scopes = (STORE_SCOPE, policy.name, update_scope(policy.name), STATUS_SCOPE, INBOX_SCOPE)
        for scope in (*scopes, *_scopes_with_rejected_write(errors, snapshot)):
            if scope in errors:
                stopped = with_policy_error(policy, errors[scope], now)
                if isinstance(errors.get(STORE_SCOPE), ObjectsLost):  # the versions of the last view are still served
                    return stopped
                served = None if STORE_SCOPE in errors else snapshot.served_version(policy)
                return with_availability(stopped, served, now)
        return with_policy_status(snapshot.policy_states[policy.name], now, self.deny_list_condition())

    def _clean_up(self, snapshot: Snapshot, now: datetime) -> bool:
        """Delete orphaned files and expired resources, and renew the disk space that is reserved for withdrawals.

        Returns:
            Whether resources were deleted.
        """
        self._next_cleanup_at = now + min(CLEANUP_INTERVAL, max(self.orphan_grace_period, timedelta(seconds=1)))
        for name in collect_garbage(self.store, snapshot.vectors, snapshot.versions, self.orphan_grace_period, now):
            logger.info("%s: deleted, because no resource refers to it", name)
        ensure_reserve(self.store.root)
        expired = expired_resources(
            snapshot.policies, snapshot.versions, snapshot.vectors, on_disk=snapshot.on_disk, now=now
        )
        for resource in expired:
            self.registry.remove(resource)
            logger.info("%s: resource deleted after the policy's retentionDays", resource.name)
        return bool(expired)

    def _next_round_time(self, snapshot: Snapshot, plan: Mapping[str, list[Action]], errors: ErrorsByScope) -> datetime:
        now = utc_now()
        times = [action.time for actions in plan.values() for action in actions if isinstance(action, WakeAt)]
        if errors:
            times.append(now + RETRY_DELAY)
        # Always schedule a round, because an alert fires for an operator that runs none.
        times.append(self._next_cleanup_at if self._next_cleanup_at > now else now + CLEANUP_INTERVAL)
        job_check_at = self.jobs.next_check_time()
        if job_check_at:
            times.append(job_check_at)
        if _needs_polling(snapshot):
            times.append(now + (self.poll_interval or RETRY_DELAY))
        if self.poll_interval and snapshot.vectors:
            times.append(now + self.poll_interval)  # an agent may answer a step, or upload evaluation results
        return min(times)

    def _log_error(self, error: Exception) -> None:
        """Log an error, at most about once per RETRY_DELAY. Only unexpected errors get a traceback."""
        now = utc_now()
        message = str(error)
        # The factor 0.9 lets the error of a retry be logged even if that retry comes slightly early.
        if now - self._error_logged_at.get(message, UNIX_EPOCH) < 0.9 * RETRY_DELAY:
            return
        self._error_logged_at = {text: at for text, at in self._error_logged_at.items() if now - at < RETRY_DELAY}
        self._error_logged_at[message] = now
        is_expected = isinstance(error, (DataVectorError, OSError))
        logger.error(
            "%s; trying again in %d seconds", error, RETRY_DELAY.seconds, exc_info=None if is_expected else error
        )


def _scopes_with_rejected_write(errors: ErrorsByScope, snapshot: Snapshot) -> list[str]:
    """Return the scopes with a rejected write that belong to no single policy. Every policy reports these."""
    policy_names = {policy.name for policy in snapshot.policies}
    return [scope for scope, error in errors.items() if isinstance(error, REJECTIONS) and scope not in policy_names]


def _needs_polling(snapshot: Snapshot) -> bool:
    """Whether progress depends on a change that may not call `wake`: a file, free disk space, or an approval."""
    return (
        any(vector.has_consent and not vector.status.stored_at for vector in snapshot.vectors_to_refresh)
        or any(vectors.quarantined for vectors in snapshot.by_base.values())
        or any(
            state.base is None or state.is_store_full or state.held_at_gate for state in snapshot.policy_states.values()
        )
        or any(state.awaited_after_restore for state in snapshot.policy_states.values())
    )


@contextmanager
def _isolate_errors(errors: ErrorsByScope, vector_name: str) -> Iterator[None]:
    """Record an error about one vector, so that it does not block the others. An API outage is raised."""
    try:
        yield
    except ApiUnavailable:
        raise
    except Exception as error:
        errors[f"the resource {vector_name}"] = error


def _with_base_ref(policy: MergePolicy, base_ref: str) -> MergePolicy:
    return policy.model_copy(update={"spec": policy.spec.model_copy(update={"base_model_ref": base_ref})})
