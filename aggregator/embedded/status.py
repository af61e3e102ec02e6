"""The command `datavector status`, which reads the store of a running or stopped aggregator, and writes nothing.

It shows the status that the planner has stored in the resources. A cluster's store has a copy of them in `view.json`.

Tests: tests/aggregator/embedded/test_main.py, tests/aggregator/embedded/test_status.py.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from time import sleep

from rich.table import Column, Table

from aggregator.control.status.class_table import class_tables
from aggregator.control.status.decision_notices import describe_missing_decisions
from aggregator.control.status.policy_status import BASE_MODEL_CURRENT, format_score
from aggregator.embedded.registry import REGISTRY_FILE, SqliteRegistry
from aggregator.receiver.resource_view import with_withdrawals
from aggregator.resources.common import utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.update import Outcome
from aggregator.resources.version import PINNED, Evaluation, ModelVersion, newest_passed, served_by_policy
from aggregator.store.files import RESTORED_MARKER, Store, find_bases
from aggregator.store.inbox import VIEW_FILE, Inbox, View
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import DataVectorError, UsageError
from datavector.status.certificate_expiry import CertificateExpiry
from datavector.utils.console import wide_console
from datavector.utils.paths import exists, is_file

POLL_SECONDS = 1


def read_resources(root: Path) -> View:
    """Read a store's resources, in the order in which they were recorded."""
    has_registry = is_file(root / REGISTRY_FILE)
    if not has_registry and (not is_file(root / VIEW_FILE) or exists(root / RESTORED_MARKER)):
        remedy = (
            "give the `store` of aggregator.toml; a restored store has the file once its aggregator has started. "
            "In a cluster, give /store, and after a restore wait for the receiver to start"
        )
        raise UsageError(f"{root} holds no {REGISTRY_FILE}", remedy=remedy)
    if not Store(root, read_only=True).is_migrated():
        raise UsageError(
            f"{root} has the format of an older DataVector", remedy="start the aggregator, which migrates it"
        )
    if has_registry:
        with closing(SqliteRegistry(root / REGISTRY_FILE, read_only=True)) as registry:
            view = View(
                policies=tuple(registry.policies()),
                vectors=tuple(registry.vectors()),
                versions=tuple(registry.versions()),
            )
    else:
        try:
            view = View.read(root)
        except ValueError as error:
            remedy = "use the operator's version of DataVector; if the file is damaged, restart the operator"
            raise UsageError(f"{root / VIEW_FILE} cannot be read", remedy=remedy) from error
    return with_withdrawals(view, Inbox(root))


def print_json(root: Path) -> None:
    print(read_resources(root).model_dump_json(by_alias=True, exclude_none=True, indent=2))


def print_status(root: Path) -> None:
    """Print the vectors, the versions, the hospitals by class, what needs attention, and each policy's sentence."""
    view = read_resources(root)
    store = Store(root, read_only=True)
    bases = {base.digest: base for base in store.bases()}
    console = wide_console()
    console.print(_vector_table(view, bases), _version_table(view))
    for part in (
        *class_tables(view.vectors, bases.values()),
        *describe_missing_decisions(store, view.policies, view.versions),
        *_notices(view, root),
        *map(_sentence, view.policies),
    ):
        console.print(part)


def wait_for_update(root: Path, policy_name: str | None, after: int, on_change: Callable[[str], None]) -> None:
    """Wait until an update's last model is served, and is not interim. An idle policy's last update counts too.

    Args:
        policy_name: None for the only policy.
        after: Updates up to this number do not count.
        on_change: Called with the policy's sentence whenever that has changed.

    Raises:
        DataVectorError: The update has ended otherwise, or the policy cannot run one.
    """
    sentence = ""
    started_at = None  # of the first update that was seen running; the next one may begin between two looks
    while True:
        has_uploads = bool(Inbox(root).names())  # first: a vector leaves the inbox once the status accounts for it
        view = read_resources(root)
        policy = _choose_policy(view, policy_name)
        if policy.status.waiting_for != sentence:
            sentence = policy.status.waiting_for
            on_change(_sentence(policy))
        _require_runnable(policy, Store(root, read_only=True))
        update = policy.status.update
        if update and update.is_running and update.number > after:
            started_at = started_at or update.started_at
        finished = _finished_model(policy, view)
        if started_at and finished and finished.status.ready_at and finished.status.ready_at > started_at:
            break
        next_update = policy.status.next_update
        is_next_coming = has_uploads or (next_update.reason and not next_update.not_before)
        if update and not update.is_running and update.number > after:
            if update.outcome is not Outcome.SERVED and (started_at or not is_next_coming):
                raise DataVectorError(f"{policy.name}: {update.message}", remedy="`datavector status` says what to do")
            if finished and not is_next_coming:
                break
        sleep(POLL_SECONDS)
    if finished.name != policy.status.served_version:
        on_change(f"{policy.name}: {finished.name} has passed, but {policy.status.served_version} is pinned")
    elif not sentence.startswith(f"{finished.name} is served"):  # the sentence may be about a step that still runs
        on_change(f"{policy.name}: {finished.name} is served")


def _choose_policy(view: View, name: str | None) -> MergePolicy:
    matches = [policy for policy in view.policies if name in (None, policy.name)]
    if len(matches) != 1:
        names = ", ".join(policy.name for policy in view.policies) or "none"
        raise UsageError(f"the store has these policies: {names}", remedy="name one of them with --policy")
    return matches[0]


def _finished_model(policy: MergePolicy, view: View) -> ModelVersion | None:
    """Return the newest version that has passed, unless it is unfinished, withheld after a restore or just revoked."""
    served = served_by_policy(view.versions).get(policy.name)
    if served is None or served.name != policy.status.served_version:
        return None
    passed = newest_passed(version for version in view.versions if version.spec.policy_ref == policy.name)
    return passed if passed and passed.is_pinnable else None


def _require_runnable(policy: MergePolicy, store: Store) -> None:
    problem = f"policy {policy.name} cannot run an update"
    if not find_bases(store.bases(), policy.spec.base_model_ref):
        raise DataVectorError(problem, remedy=f"import its base model {policy.spec.base_model_ref!r}")
    for condition, bad_value in (
        (policy.condition("Stalled"), "True"),
        (policy.condition(BASE_MODEL_CURRENT), "False"),
    ):
        if condition.status == bad_value:
            raise DataVectorError(problem, remedy=condition.message)


def _sentence(policy: MergePolicy) -> str:
    return f"{policy.name}: {policy.status.waiting_for or 'the aggregator has yet to read this policy'}"


def _notices(view: View, root: Path) -> Iterator[str]:
    """Yield what an administrator may have to act on."""
    certificates = CertificateExpiry.read(root)
    if certificates.dates:
        yield f"certificates are valid until: {certificates.describe([*certificates.dates])}"
    for _, title, advice in certificates.warnings(utc_now()):
        yield f"warning: {title}. {advice}"
    for vector in view.vectors:
        if vector.has_consent and vector.quarantine_reason:
            command = f"datavector accept {vector.name} --store {root}"
            yield f"{vector.name} is quarantined: {vector.quarantine_reason}; to merge it anyway: {command}"
    for policy in view.policies:
        update = policy.status.update
        if update:
            yield f"policy {policy.name}: {update.message}"
        if update and update.failed_version:
            yield f"once the cause of the failure is gone: datavector retry {update.failed_version} --store {root}"
        if (pin := policy.condition(PINNED)).status == "True":
            yield f"policy {policy.name}: {pin.message}"
        problems = {condition.message for condition in policy.status.conditions if condition.status == "False"}
        yield from (f"policy {policy.name}: {problem}" for problem in sorted(problems - {policy.status.waiting_for}))


def _vector_table(view: View, bases: Mapping[str, BaseModelFolder]) -> Table:
    table = Table("vector", "hospital", "sequence", "images", "stored", "consent", "deleted", title="Data vectors")
    case_level_bases = {digest for digest, base in bases.items() if base.classes.is_case_level}
    for vector in view.vectors:
        spec = vector.spec
        unit = " cases" if spec.base_model_ref in case_level_bases else ""
        table.add_row(
            vector.name,
            spec.hospital,
            f"{spec.sequence}{_generation_suffix(spec.generation)}",
            f"{spec.sample_count}{unit}",
            f"{vector.arrived_at:%Y-%m-%d %H:%M:%SZ}",
            spec.consent.value,
            "yes" if vector.status.erased_at else "no",
        )
    return table


def _version_table(view: View) -> Table:
    headers = ("version", "phase", "hospitals", "balanced accuracy", "message")
    table = Table(*(Column(header, no_wrap=header == "version") for header in headers), title="Model versions")
    served = [
        f"{version.name} (interim)" if version.status.is_interim else version.name
        for version in served_by_policy(view.versions).values()
    ]
    table.caption = f"served: {', '.join(served) or 'none'}"
    for version in view.versions:
        status = version.status
        table.add_row(
            version.name,
            status.phase.value,
            f"{', '.join(version.hospitals)}{_generation_suffix(version.spec.generation)}",
            "\n".join(_score_lines(status.evaluation)) if status.evaluation else "",
            status.message,
        )
    return table


def _generation_suffix(generation: int) -> str:
    return f" (generation {generation})" if generation else ""


def _score_lines(evaluation: Evaluation) -> Iterator[str]:
    """Yield a version's score at each hospital. The reference set's few held-out images would mislead beside them."""
    if not evaluation.hospitals:
        yield "not evaluated"
    for hospital, score in evaluation.hospitals.items():
        note = ", external validation" if score.external else ""
        yield f"{hospital}: {format_score(score)}{note}"
