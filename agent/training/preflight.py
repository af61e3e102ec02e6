"""The checks before a training. Each prints one line, which passes or says what to do."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from agent.downloads.base_models import find_base
from agent.evaluation.splits import only_tries, split
from agent.evaluation.training_history import Taught
from agent.runtime import policy_name
from agent.settings import AgentSettings, VisitSettings
from agent.state_folder import AGENT, State, read_stored
from agent.training.time_window import are_now
from agent.transport.client import Client
from agent.transport.connection import require_hospital
from agent.transport.disclosure_ledger import Ledger, What
from agent.transport.privacy_budget import Budget, spent
from datavector.artifacts.base_model import BaseModel
from datavector.card_fields import OF_HOSPITAL, read_about
from datavector.data import Images
from datavector.differential_privacy import auroc_at
from datavector.errors import (
    BaseModelError,
    DataError,
    DataVectorError,
    DiskFull,
    Interrupted,
    NotReady,
    UsageError,
    WrongHospital,
)
from datavector.pki.certificate import days_until, read_credentials
from datavector.training.disk_usage import FROZEN, RESULT, room, room_for_frozen
from datavector.utils.console import format_count, format_list
from datavector.utils.fs import claim_folder, disk_full_at
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo

RENEW_DAYS = 30  # before the certificate ends
MOST_OF = 0.8  # the images of the last vector that must still be there


SETTINGS = {  # by check, the settings that it is about, and the chart's values if their names differ
    "certificate": "tls.certificate, tls.key, tls.ca; with Helm tls.secret",
    "state": "state; with Helm state.existingClaim",
    "aggregator": "aggregator",
    "disk": "state; with Helm state.size, state.existingClaim",
    "data": "data.path; with Helm data.hostPath, data.nfs, data.existingClaim too",
}

Found = TypeVar("Found")


class PolicyUnclear(UsageError):
    """No setting, and no earlier start, says which policy to take part in."""


class Preflight:
    """Runs checks, shows each as a line, and keeps the first error. An error names the settings that it is about."""

    def __init__(self, show: Callable[[str], None]) -> None:
        self._show = show
        self.error: DataVectorError | None = None

    def check(self, name: str, work: Callable[[], str]) -> bool:
        """Runs one check. Returns True if it passed.

        Args:
            work: returns a sentence about what is good, or raises an error about what is not.
        """
        return self.find(name, lambda: (True, work())) is not None

    def find(self, name: str, work: Callable[[], tuple[Found, str]]) -> Found | None:
        """Runs a check that also finds something.

        Args:
            work: returns the found object and a sentence, or raises an error.
        Returns:
            The found object, or None if the check failed.
        """
        try:
            found, detail = work()
        except DataVectorError as error:
            if name in SETTINGS and not isinstance(error, Interrupted | PolicyUnclear | NotReady):
                error.remedy += f" (set by: {SETTINGS[name]})"
            self.error = self.error or error
            self._show(f"FAIL  {name:<12} {error}")
            return None
        self._show(f"ok    {name:<12} {detail}")
        return found

    def demand(self) -> None:
        """Raises the first error, if there was one."""
        if self.error is not None:
            raise self.error


def certificate(settings: AgentSettings) -> str:
    """Checks that the certificate is valid, signed by the authority, and this hospital's (any's if none is named)."""
    tls = settings.tls
    found = read_credentials(tls.certificate, tls.key, tls.ca)
    require_hospital(found.report, settings.hospital)
    days = days_until(found.ends)
    soon = f"; renew {found.ending} soon" * (days < RENEW_DAYS)
    return f"speaks for {found.report.hospital}, valid for {days} days{soon}"


def device(settings: AgentSettings) -> str:
    """Checks that the device for training is there, and describes it."""
    import torch

    from datavector.training.device import choose_device, count_processes, find_cards, try_card, unusable

    threads, reason, chosen = f"{torch.get_num_threads()} threads", unusable(), choose_device(settings.training.device)
    if chosen.type == "cpu":
        told = reason and settings.training.device != "cpu"
        return f"CPU, {threads}{f'; no GPU is used, as {reason}' if told else ''}"
    if are_now(settings.training.hours):  # else the GPU may be full, as others have it
        try_card()
    names, cards = [torch.cuda.get_device_name(each) for each in range(torch.cuda.device_count())], find_cards()
    others = [name for number, name in enumerate(names) if number not in cards]
    count = count_processes(settings.training, chosen)
    more = f"; {len(cards) - count} more left free" * (count < len(cards))
    return f"{count} x {names[0]}, {threads}{more}{'; left out: ' + format_list(others) if others else ''}"


def state(settings: AgentSettings) -> str:
    """Checks that the state folder is the agent's, and can be written. Creates the folder if it is missing.

    A folder that belongs to this user is closed to others.
    """
    try:
        settings.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not os.access(settings.state, os.W_OK):
            raise UsageError(f"{settings.state} is not writable", remedy="mount it writable for this user")
        with disk_full_at(settings.state):
            claim_folder(settings.state, AGENT)
        if settings.state.stat().st_uid == os.geteuid():
            settings.state.chmod(0o700)  # patients' images lie there
    except OSError as error:
        raise UsageError(
            f"{settings.state} cannot be made ({error.strerror})", remedy="set state to a folder on a writable volume"
        ) from error
    return str(settings.state)


def consent(ledger: Ledger, base_digest: str) -> str:
    """Checks that the hospital has not withdrawn, or has rejoined since. Tells which vectors it has sent."""
    ledger.require_consent(base_digest)
    sent = sorted({said.get("generation", 0) for said in ledger.announced(base_digest)})
    return f"stands; vectors were sent of generation {', '.join(map(str, sent))}" if sent else "stands"


def was_guest(ledger: Ledger, policy: PolicyInfo) -> bool:
    """True if this hospital is a guest by its ledger, or, where that is new, by what the site knows."""
    decided = any(entry.what in (What.GUARANTEE, What.REJOIN) for entry in ledger.entries())
    return Budget.find(ledger.entries()) is not None if decided else bool(policy.looks)


def guarantee(settings: VisitSettings, ledger: Ledger, policy: PolicyInfo) -> str:
    """Checks that a guarantee can hold for all that this hospital has sent. Tells how many looks are left."""
    ledger.note_looks((look.base_digest, look.sha256, look.noise) for look in policy.looks)
    if not settings.as_guest:
        raise UsageError(
            "this hospital is a guest, and without visits.guarantee all that it has learnt would leave",
            remedy="set visits.guarantee again; or, if vectors shall leave from now on, run `datavector rejoin`",
        )
    if any(ledger.announced(base) for base in {base for base, _ in ledger.vectors()}):
        raise UsageError(
            "this hospital's vector is at the aggregation site, and visits.guarantee would not cover it",
            remedy="take it back first: run `datavector withdraw`, then `datavector rejoin`; or leave the setting out",
        )
    entries, budget = ledger.entries(), Budget(settings.guarantee, settings.most_looks)
    if (told := auroc_at(spent(entries))) > budget.auroc + 1e-6:
        raise UsageError(
            f"visits.guarantee is {budget.auroc:g}, and what left before already tells with an AUROC of {told:.3f}",
            remedy="nothing can be taken back from who has it: set visits.guarantee higher, or stop the agent",
        )
    said = f"AUROC {budget.auroc:g}, {budget.left(entries)} of {format_count(budget.most_looks, 'look')} left"
    if policy.last_sequence and not any(entry.what in (What.ANNOUNCEMENT, What.VECTOR) for entry in entries):
        return f"{said}; it does not cover vectors that the site had, and that this ledger does not know"
    return said


def about(settings: AgentSettings) -> str:
    """Reads what people say of the images. Each report of a release prints it."""
    stated = read_about(settings.about).stated() if settings.about else {}
    missing = [name for name in OF_HOSPITAL if name not in stated]
    return (
        f"{settings.about}; not stated: {format_list(missing) or 'nothing'}"
        if stated
        else "nobody says what the images are"
    )


def disk(settings: AgentSettings, policy: PolicyInfo) -> str:
    """Checks that the state folder has room for what training leaves there."""
    needed = room(sum(file.size for file in policy.base_files))
    free = shutil.disk_usage(settings.state).free
    if free < needed:
        raise DiskFull(settings.state, needed=needed)
    return f"{free / 2**30:.1f} GiB free, about {needed / 2**30:.1f} GiB needed"


def aggregator(settings: AgentSettings, client: Client) -> tuple[PolicyInfo, str]:
    """The aggregator's policy that this hospital takes part in, and a sentence about it.

    Raises:
        Unreachable, TryAgain: the client's patience is at its end.
        PolicyUnclear: there are several policies, or others than the settings name.
    """
    reply = client.describe()
    client.server_identity()  # by a separate connection, which each vector and withdrawal needs later
    if reply.hospital != client.hospital:
        raise WrongHospital(certificate=reply.hospital, claimed=client.hospital)
    if not reply.policies:
        raise NotReady("the aggregator has no policy yet", remedy="start the agent again when it has one")
    found = [policy for policy in reply.policies if settings.policy in (None, policy.name)]
    if len(found) > 1:  # a hospital that takes part in one stays there
        found = [policy for policy in found if policy.name == policy_name(settings)]
    if not found:
        names = ", ".join(policy.name for policy in reply.policies)
        raise PolicyUnclear(
            f"the aggregator has these policies: {names}",
            remedy="ask the aggregation site in which one to take part, and set policy to its name",
        )
    (policy,) = found
    if settings.base is not None and policy.base_digest != settings.base:
        raise BaseModelError(
            f"policy {policy.name} merges base {policy.base_digest}, but {settings.base} is pinned here",
            remedy="ask the aggregation site which is right, then change base",
        )
    if not policy.base_digest:
        raise BaseModelError(
            f"policy {policy.name} has no base model yet", remedy="ask the aggregation site to import it"
        )
    return policy, f"{client.address}, policy {policy.name}: {policy.waiting_for}"


def base_model(settings: AgentSettings, client: Client, policy: PolicyInfo) -> tuple[BaseModel, str]:
    """The policy's base model, and a sentence about it."""
    base, where = find_base(State(settings.state), client, policy)
    kind = "findings" if base.classes.is_multilabel else "classes"
    said = f"{base.architecture}, {len(base.classes.output_names)} {kind}, {base.digest[:19]}, {where}"
    if base.origin.caution:
        said = f"{said}; warning: {base.origin.caution}"
    return base, f"{said}; weights of {base.origin}" if base.origin.source else said


def data(settings: AgentSettings, base: BaseModel) -> tuple[Images, str]:
    """Checks that the images can be listed and fit the base model, and that the state folder has room to decode them.

    Returns:
        The images with their splits, and a sentence about them.
    """
    from datavector.training.device import choose_device, count_processes  # imports torch, which takes seconds

    given, state = settings.require_data(), State(settings.state)
    images = Images.read(given.path, replace(given.table(base.classes), alone=settings.visits.as_guest))
    notes = [*images.notes]
    if settings.visits.as_guest:
        _require_room(state, base, images)
        patients = format_count(len({record.group for record in images.records}), "patient")
        return images, " ".join((f"{format_count(len(images), base.classes.unit)} of {patients}.", *notes))
    if not (only_tries(settings) or state.training.is_dir()):
        state.test_part.touch()
    images = split(images, settings)
    if only_tries(settings):
        images.require_known()
        return images, f"{format_count(len(images), base.classes.unit)} to try releases on"
    if settings.training.enabled and not given.fewer:
        _require_as_many(state, base, images)
    if state.ledger.standing() and Taught.read(state).lacks(images.records, given.folder):
        notes.append(
            "Images that have taught are gone. `datavector uses` says which models still contain what they taught. If "
            "a patient withdrew consent, run `datavector withdraw`."
        )
    summary, pictures = images.summary().demand(), len(images.pictures)
    more = 0
    training = settings.training
    if training.enabled and count_processes(training, choose_device(training.device)) > 1:  # they share a copy
        more += room_for_frozen(base, pictures) or room(0, pictures, base.input.size)
    if not (state.training / RESULT).is_file():
        there = sum(file.stat().st_size for file in state.training.glob(FROZEN.format("*")))
        more += max(0, room_for_frozen(base, pictures) - there)
    _require_room(state, base, images, more)
    return images, " ".join((f"{summary}.", *notes, *map(str, summary.remarks)))


def _require_room(state: State, base: BaseModel, images: Images, more: int = 0) -> None:
    """Raises DiskFull if the state folder has no room for the decoded images, and so many bytes more."""
    needed, freed = images.room(base.input, state.images)
    if shutil.disk_usage(state.root).free + freed < needed + more:
        raise DiskFull(state.root, needed=needed + more)


def _require_as_many(state: State, base: BaseModel, images: Images) -> None:
    """Raises DataError if a class, or a fifth of the images, is gone since the last vector, unless that is withdrawn.

    The vector of what is left would replace a better one, which the site then erases for good.
    """
    last = read_stored(state.announcement, VectorInfo())
    if last is None or last.base_digest != base.digest:
        return
    if (last.base_digest, last.sha256) in state.ledger.vectors(withdrawn=True):
        return
    # An older agent, to which the hospital had gone back, also trained on what is the test part here.
    is_ours = Taught.read(state).trained in ("", last.sha256)
    training = images.part("train") if is_ours else images
    now = training.counts
    gone = [label for label, count in zip(base.classes, last.class_counts, strict=False) if count and not now[label]]
    if gone or len(training) < MOST_OF * last.sample_count:
        raise DataError(
            f"{format_count(last.sample_count, base.classes.unit)} taught this hospital's last vector, and now there are "
            f"{len(training)}{f', none of {format_list(gone)}' if gone else ''}",
            remedy="see whether the drive is there, with all its folders, then start again; if the images are meant to "
            "be gone, set data.fewer = true",
        )
