"""Pins: clients get one chosen version, while updates go on behind it.

A pin comes from the policy's `pinnedVersion`, or from `datavector pin`. Either becomes the version's condition Pinned,
so the versions alone say which of them clients get. A pin counts only while its version can be pinned: a revocation
ends it at once, even without the reconciler.
"""

from collections.abc import Collection, Iterable
from datetime import datetime

from aggregator.control.planning.actions import Action, SaveStatus
from aggregator.control.planning.policy_state import PolicyState
from aggregator.resources.common import UNIX_EPOCH
from aggregator.resources.version import PINNED, ModelVersion, Phase, PinSource, newest_passed
from datavector.errors import NotFound
from datavector.utils.console import format_list


def plan_pin(state: PolicyState, now: datetime) -> list[Action]:
    """Return the actions that make the versions' conditions follow the policy's `pinnedVersion`."""
    name = state.policy.spec.pinned_version
    if name is None:
        changed = move_pin((version for version in state.versions if version.pin_source is PinSource.POLICY), None, now)
    elif why_not_pinnable(state.by_name.get(name)):
        changed = []  # a mistyped name must not end the former pin, and so hand clients the version that it avoids
    else:
        changed = move_pin(state.versions, name, now)
    return [SaveStatus(version, is_silent=True) for version in changed]


def move_pin(
    versions: Iterable[ModelVersion], name: str | None, now: datetime, source: PinSource = PinSource.POLICY
) -> list[ModelVersion]:
    """Return the changed copies that pin the version `name`, and no other of one policy's `versions`.

    The new pin comes first, so that clients get no third version while these are saved.
    """
    changed: list[ModelVersion] = []
    for version in versions:
        if version.name == name and version.pin_source is not source:
            changed.insert(0, version.with_status({PINNED: ("True", source.value, "")}, now))
        elif version.name != name and version.pin_source:
            changed.append(version.with_status({PINNED: ("False", "Unpinned", "")}, now))
    return changed


def last_pin_change(versions: Iterable[ModelVersion]) -> datetime:
    """Return when one of these versions was last pinned or unpinned, from when clients need time to switch."""
    return max((version.condition(PINNED).last_transition_time for version in versions), default=UNIX_EPOCH)


def why_not_pinnable(version: ModelVersion | None) -> str:
    """Return why a version cannot be pinned or fetched by its name, to follow that name; "" if it can."""
    if version is None:
        return "does not exist"
    if version.is_pinnable:
        return ""
    if version.status.phase is not Phase.READY:
        return f"is {version.status.phase}"
    return "is not a finished model" if version.is_served else "is held back"


def require_pinnable(versions: Collection[ModelVersion], name: str) -> ModelVersion:
    """Return the version of this name. Raise NotFound unless it is a finished model that has passed the gate."""
    by_name = {version.name: version for version in versions}
    if reason := why_not_pinnable(by_name.get(name)):
        choices = format_list([version.name for version in reversed([*versions]) if version.is_pinnable], 20)
        raise NotFound(
            f"the version {name!r} {reason}",
            remedy=f"name a finished model that has passed the gate: {choices or 'there is none'}",
        )
    return by_name[name]


def successor_of_pin(state: PolicyState) -> ModelVersion | None:
    """Return the version that clients get when the pin is removed, or when an open erasure revokes its version."""
    deadline = state.erasure_deadline(state.served)
    due = [erasure for erasure in state.erasures if deadline and erasure.deadline <= deadline]
    return newest_passed(version for version in state.ready if not any(erasure.is_in(version) for erasure in due))
