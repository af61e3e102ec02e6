"""Preflight checks before training. Each check yields one line: `ok` with details, or `FAIL` with a remedy."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

from agent.data.splits import all_for_testing, assign_splits, choose_test_fraction, is_evaluation_only
from agent.data.training_history import TrainingHistory, has_foreign_vector
from agent.downloads.base_models import load_or_fetch_base
from agent.identity import require_same_hospital
from agent.runtime import policy_name
from agent.settings import AgentSettings, PrivacySettings
from agent.state_folder import AGENT, BACKUP_FILES, StateFolder, read_stored
from agent.training.finetune import TrainingInputs
from agent.training.image_watch import stamp_files
from agent.training.time_window import is_within_hours
from agent.transport.client import Client
from agent.transport.connection import require_hospital
from agent.transport.disclosure_ledger import EntryKind, Ledger
from agent.transport.privacy_budget import PrivacyBudget, last_guest_decision, spent_mu
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.local_layers import describe_head_disclosure
from datavector.card_fields import HOSPITAL_FIELDS, read_about
from datavector.data import ImageDataset
from datavector.differential_privacy import auroc_from_mu
from datavector.errors import (
    BaseModelError,
    DataError,
    DataVectorError,
    DiskFull,
    GpuBusy,
    Interrupted,
    NotReady,
    UsageError,
    WrongHospital,
)
from datavector.pki.certificate import days_until, read_credentials
from datavector.training.disk_usage import (
    ACTIVATION_CACHE_FILE,
    RESULT_FILE,
    RETRAINING_COPIES,
    activation_cache_bytes,
    estimate_state_bytes,
)
from datavector.utils.console import format_count, format_list, print_line
from datavector.utils.fs import claim_folder, translate_disk_full
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo

logger = logging.getLogger(__name__)

RENEW_DAYS = 30  # advise renewal this many days before the certificate expires
MIN_REMAINING_FRACTION = 0.8  # of the last vector's training images; with fewer, a drive may be unmounted

SETTINGS_BY_CHECK = {  # the settings that each check concerns, and the chart's values where their names differ
    "certificate": "tls.certificate, tls.key, tls.ca; with Helm tls.secret",
    "state": "state; with Helm state.existingClaim",
    "aggregator": "aggregator",
    "disk": "state; with Helm state.size, state.existingClaim",
    "data": "data.path; with Helm data.hostPath, data.nfs, data.existingClaim too",
}

Result = TypeVar("Result")

CheckReporter = Callable[[str, bool], None]
"""Called with a check's line, and whether the check passed."""


class AmbiguousPolicy(UsageError):
    """Neither the settings nor an earlier start select one of the aggregator's policies."""


def print_check(line: str, _passed: bool) -> None:
    """Print a check's line, as the result of `agent --preflight`."""
    print_line(line)


def log_check(line: str, passed: bool) -> None:
    """Log a check's line, when the agent starts."""
    logger.log(logging.INFO if passed else logging.ERROR, "%s", line)


class Preflight:
    """Runs checks, reports a line for each, and keeps the first error. Remedies get the relevant settings appended."""

    def __init__(self, report: CheckReporter) -> None:
        self._report = report
        self.error: DataVectorError | None = None

    def check(self, name: str, run: Callable[[], str]) -> bool:
        """Run a check, and return whether it passed.

        Args:
            run: returns the text of the check's line, or raises DataVectorError.
        """
        return self.check_and_get(name, lambda: (True, run())) is not None

    def check_and_get(self, name: str, run: Callable[[], tuple[Result, str]]) -> Result | None:
        """Run a check that also produces a value, and return that value, or None if the check failed.

        Args:
            run: returns the value and the text of the check's line, or raises DataVectorError.
        """
        try:
            result, detail = run()
        except DataVectorError as error:
            if name in SETTINGS_BY_CHECK and not isinstance(error, Interrupted | AmbiguousPolicy | NotReady):
                error.remedy += f" (set by: {SETTINGS_BY_CHECK[name]})"
            self.error = self.error or error
            self._report(f"FAIL  {name:<12} {error}", False)
            return None
        self._report(f"ok    {name:<12} {detail}", True)
        return result

    def raise_first_error(self) -> None:
        """Raise the error of the first failed check, if any."""
        if self.error is not None:
            raise self.error


def check_certificate(settings: AgentSettings) -> str:
    """Check that the certificate is valid, signed by the CA, and issued to the configured hospital, if one is set."""
    tls = settings.tls
    credentials = read_credentials(tls.certificate, tls.key, tls.ca)
    require_hospital(credentials.report, settings.hospital)
    with suppress(OSError):  # the check of the state folder reports it
        require_same_hospital(StateFolder(settings.state), credentials.report.identity.name)
    days = days_until(credentials.expires_at)
    detail = f"issued to {credentials.report.hospital}, valid for {days} days"
    if days < RENEW_DAYS:
        detail += f"; renew {credentials.expiring_file} soon"
    return detail


def check_device(settings: AgentSettings) -> str:
    """Check that the training device is available, and describe it."""
    import torch

    from datavector.training.device import (
        choose_device,
        count_processes,
        find_gpu_problem,
        find_matching_gpus,
        list_gpus,
        probe_gpu,
    )

    threads = format_count(torch.get_num_threads(), "thread")
    selected = choose_device(settings.training.device)
    if selected.type == "cpu":
        if settings.training.device != "cpu" and find_gpu_problem():
            return f"CPU, {threads}; no GPU is used, as {find_gpu_problem()}"
        return f"CPU, {threads}"
    names = list_gpus(selected)
    usable = find_matching_gpus(selected)
    excluded = [name for index, name in enumerate(names) if index not in usable]
    process_count = count_processes(settings.training, selected)
    detail = f"{process_count} x {names[0]}, {threads}"
    if process_count < len(usable):
        detail += f"; {len(usable) - process_count} more left free"
    if excluded:
        detail += f"; left out: {format_list(excluded)}"
    if is_within_hours(settings.training.hours):  # at other times, other workloads may fill the GPU
        try:
            probe_gpu(selected)
        except GpuBusy as error:
            detail += f"; work will wait, as {error.message}"
    return detail


def check_state(settings: AgentSettings) -> str:
    """Check that the state folder is an agent's and writable. Create it if needed, and make it private to its owner."""
    try:
        settings.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not os.access(settings.state, os.W_OK):
            raise UsageError(f"{settings.state} is not writable", remedy="mount it writable for this user")
        with translate_disk_full(settings.state):
            claim_folder(settings.state, AGENT, allowed=BACKUP_FILES)
        if settings.state.stat().st_uid == os.geteuid():
            settings.state.chmod(0o700)  # it holds decoded patient images
    except OSError as error:
        raise UsageError(
            f"{settings.state} cannot be made ({error.strerror})", remedy="set state to a folder on a writable volume"
        ) from error
    return str(settings.state)


def check_consent(ledger: Ledger, base_digest: str) -> str:
    """Check that the hospital has not withdrawn its data, and list the generations of its current vectors."""
    ledger.require_consent(base_digest)
    generations = sorted({announcement.get("generation", 0) for announcement in ledger.announcements(base_digest)})
    if not generations:
        return "granted"
    return f"granted; vectors were sent of generation {', '.join(map(str, generations))}"


def was_guest(ledger: Ledger, policy: PolicyInfo) -> bool:
    """Whether the hospital has been a guest, and has not ended that with `datavector rejoin`.

    If the ledger has no such decision, for example because it was lost, the aggregator's list of this hospital's DP
    queries (`policy.looks`) decides.
    """
    decision = last_guest_decision(ledger.entries())
    if decision is not None:
        return decision.what == EntryKind.GUARANTEE
    return bool(policy.looks)


def check_guarantee(settings: PrivacySettings, ledger: Ledger, policy: PolicyInfo) -> str:
    """Check that the privacy budget covers everything sent so far, and state how many DP queries are left.

    First add to the ledger any DP queries that only the aggregator remembers. The check also fails if a former guest
    has unset `privacy.dp_max_auroc`, or if the aggregator has a vector from this hospital, since vectors have no noise.
    """
    ledger.record_missing_queries((query.base_digest, query.sha256, query.noise) for query in policy.looks)
    if not settings.as_guest:
        raise UsageError(
            "this hospital is a guest (differential privacy mode), but privacy.dp_max_auroc is now unset: continuing "
            "would upload its data vector without noise",
            remedy="set privacy.dp_max_auroc again; or, to upload vectors from now on, run `datavector rejoin`",
        )
    base_digests = {base_digest for base_digest, _ in ledger.vectors()}
    if any(ledger.announcements(base_digest) for base_digest in base_digests):
        raise UsageError(
            "this hospital's vector is at the aggregator, and privacy.dp_max_auroc would not cover it",
            remedy="withdraw it first: run `datavector withdraw`, then `datavector rejoin`; or leave the setting out",
        )
    entries = ledger.entries()
    budget = PrivacyBudget(settings.dp_max_auroc, settings.dp_max_queries)
    spent_auroc = auroc_from_mu(spent_mu(entries))
    if spent_auroc > budget.auroc + 1e-6:  # tolerates rounding error
        raise UsageError(
            f"privacy.dp_max_auroc is {budget.auroc:g}, but earlier DP queries already allow {spent_auroc:.3f}",
            remedy="a spent privacy budget cannot be recovered: set privacy.dp_max_auroc higher, or stop the agent",
        )
    detail = f"AUROC {budget.auroc:g}, {budget.format_remaining(entries)}"
    if policy.last_sequence and not any(entry.what in (EntryKind.ANNOUNCEMENT, EntryKind.VECTOR) for entry in entries):
        detail += "; it does not cover vectors that the aggregator had, and that this ledger does not know"
    return detail


def check_about(settings: AgentSettings) -> str:
    """Check that the dataset description (setting `datasheet`) is readable, and name its missing fields."""
    filled_fields = read_about(settings.datasheet).stated() if settings.datasheet else {}
    if not filled_fields:
        return "no dataset description"
    missing = [name for name in HOSPITAL_FIELDS if name not in filled_fields]
    return f"{settings.datasheet}; not stated: {format_list(missing) or 'nothing'}"


def check_disk(settings: AgentSettings, policy: PolicyInfo) -> str:
    """Check that the state folder has space for the base model, checkpoints and vector, and for retraining.

    This runs before the base model is downloaded, so it assumes that all weights are trained. Space that these files
    already occupy is not needed again.
    """
    model_bytes = sum(file.size for file in policy.base_files)
    needed = estimate_state_bytes(model_bytes)
    if settings.accepts_retraining:
        needed += RETRAINING_COPIES * model_bytes
    state = StateFolder(settings.state)
    existing = (state.base(policy.base_digest), state.training, state.retrainings, state.vector)
    needed = max(0, needed - sum(map(_size_on_disk, existing)))
    free = shutil.disk_usage(settings.state).free
    if free < needed:
        raise DiskFull(settings.state, needed=needed)
    return f"{free / 2**30:.1f} GiB free, about {needed / 2**30:.1f} GiB needed"


def _size_on_disk(path: Path) -> int:
    """Return the size of a file, or of all files under a folder, in bytes; 0 if it does not exist."""
    return sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())


def check_aggregator(settings: AgentSettings, client: Client) -> tuple[PolicyInfo, str]:
    """Connect to the aggregator, and select the policy to take part in.

    Raises:
        Unreachable, TryAgain: the client has stopped retrying.
        AmbiguousPolicy: the settings do not select exactly one of the aggregator's policies.
    """
    reply = client.describe()
    # Uploads and withdrawals verify the server over a separate TLS connection. Check now that this works.
    client.server_identity()
    if reply.hospital != client.hospital:
        raise WrongHospital(certificate=reply.hospital, claimed=client.hospital)
    if not reply.policies:
        raise NotReady("the aggregator has no policy yet", remedy="start the agent again when it has one")
    candidates = [policy for policy in reply.policies if settings.policy in (None, policy.name)]
    if len(candidates) > 1:  # stay with the policy of the last start
        candidates = [policy for policy in candidates if policy.name == policy_name(settings)]
    if not candidates:
        names = ", ".join(policy.name for policy in reply.policies)
        raise AmbiguousPolicy(
            f"the aggregator has these policies: {names}",
            remedy="ask the aggregator's team in which one to take part, and set policy to its name",
        )
    (policy,) = candidates
    if settings.base is not None and policy.base_digest != settings.base:
        raise BaseModelError(
            f"policy {policy.name} merges base {policy.base_digest}, but {settings.base} is pinned here",
            remedy="ask the aggregator's team which is right, then change base",
        )
    if not policy.base_digest:
        raise BaseModelError(
            f"policy {policy.name} has no base model yet", remedy="ask the aggregator's team to import it"
        )
    return policy, f"{client.address}, policy {policy.name}: {policy.waiting_for}"


def check_base_model(settings: AgentSettings, client: Client, policy: PolicyInfo) -> tuple[BaseModel, str]:
    """Load the policy's base model, downloading it if needed, and describe it."""
    base, source = load_or_fetch_base(StateFolder(settings.state), client, policy)
    if base.timm is not None:
        from datavector.backbones.factory import build_model  # imports torch, which takes seconds

        build_model(base)  # fails here, before any image is decoded, if timm is missing or builds another network
    noun = "findings" if base.classes.is_multilabel else "classes"
    detail = f"{base.architecture}, {len(base.classes.output_names)} {noun}, {base.digest[:19]}, {source}"
    if base.origin.licence_warning:
        detail += f"; warning: {base.origin.licence_warning}"
    if base.origin.source:
        detail += f"; weights of {base.origin}"
    if not (settings.privacy.as_guest or is_evaluation_only(settings)):
        detail += f"; {describe_head_disclosure(base)}"
    return base, detail


def check_data(settings: AgentSettings, base: BaseModel, policy: PolicyInfo) -> tuple[TrainingInputs, str]:
    """Check that the images can be indexed, match the base model, and fit into the state folder once decoded.

    While new images must wait for the next update, only those of the last vector are used. Offline bundles bring that
    word too late, so an air-gapped hospital always uses all.
    """
    data = settings.require_data()
    images = ImageDataset.read(
        data.path, replace(data.manifest_options(base.classes), strict=settings.privacy.as_guest)
    )
    update = policy.next_update
    waiting = 0
    if update.new_images_wait and not settings.offline_dir:
        earlier = TrainingHistory.read(StateFolder(settings.state)).last_samples(images.records, data.folder)
        waiting = len(images) - len(earlier) if earlier else 0
        images = replace(images, records=earlier or images.records)
    images, summary = _check_images(settings, base, policy, images)
    if waiting:
        date = f"{datetime.fromtimestamp(min(update.not_before, 1 << 33), UTC):%Y-%m-%d %H:%M:%SZ}"
        when = f"which can begin at {date}" if update.not_before else "which follows the running one"
        summary += f" Left for the next update, {when}: {format_count(waiting, f'new {base.classes.unit}')}."
    inputs = TrainingInputs(policy, base, images, has_waiting_images=bool(waiting), file_stamp=stamp_files(images))
    return inputs, summary


def _check_images(
    settings: AgentSettings, base: BaseModel, policy: PolicyInfo, images: ImageDataset
) -> tuple[ImageDataset, str]:
    """Return the images with their splits, and a summary. Before the first training, record the test fraction."""
    data = settings.require_data()
    state = StateFolder(settings.state)
    notes = [*images.notes]
    if settings.privacy.as_guest:
        _require_disk_space(state, base, images)
        patients = format_count(len({record.group for record in images.records}), "patient")
        return images, " ".join((f"{format_count(len(images), base.classes.unit)} of {patients}.", *notes))
    if not (is_evaluation_only(settings) or state.has_trained):
        state.test_split_marker.write_text(
            str(choose_test_fraction(images, data, base.recipe, state)), encoding="utf-8"
        )
    all_records = images.records
    images = assign_splits(images, settings, base.recipe)
    if len(images) < len(all_records):
        seen = format_count(len(all_records) - len(images), base.classes.unit)
        notes.append(f"Not used: {seen} marked test, of patients whom this agent has trained on before.")
    if is_evaluation_only(settings):
        images.require_known_labels()
        return images, f"{format_count(len(images), base.classes.unit)} to evaluate releases on"
    if settings.training.enabled and not data.allow_fewer_images:
        _require_no_data_loss(state, base, policy, images)
    if state.ledger.active_vectors() and TrainingHistory.read(state).has_removed_images(all_records, data.folder):
        notes.append(
            "Images that were used in training are gone. `datavector lineage` lists the models that depend on them. "
            "If a patient withdrew consent, run `datavector withdraw`."
        )
    summary = images.summary().raise_for_faults()
    if not images.can_train(settings.privacy.min_class_size):
        if not state.vector.is_file():  # no release has seen any of these images
            images = all_for_testing(images)
        _require_disk_space(state, base, images)
        return images, " ".join((f"{format_count(len(images), base.classes.unit)}: too few to train on.", *notes))
    _require_disk_space(state, base, images, _training_cache_bytes(settings, base, len(images.image_refs)))
    return images, " ".join((f"{summary}.", *notes, *map(str, summary.remarks)))


def _training_cache_bytes(settings: AgentSettings, base: BaseModel, image_count: int) -> int:
    """Estimate the further disk space for cached activations, and for the inputs that training processes share."""
    from datavector.training.device import choose_device, count_processes  # imports torch, which takes seconds

    training = settings.training
    folder = StateFolder(settings.state).training
    size = 0
    if training.enabled and count_processes(training, choose_device(training.device)) > 1:
        size += activation_cache_bytes(base, image_count) or estimate_state_bytes(0, image_count, base.input.size)
    if not (folder / RESULT_FILE).is_file():
        already_cached = sum(file.stat().st_size for file in folder.glob(ACTIVATION_CACHE_FILE.format("*")))
        size += max(0, activation_cache_bytes(base, image_count) - already_cached)
    return size


def _require_disk_space(state: StateFolder, base: BaseModel, images: ImageDataset, extra_bytes: int = 0) -> None:
    """Raise DiskFull unless the state folder has space for the decoded images plus `extra_bytes`."""
    needed, freed = images.cache_requirements(base.input, state.images)
    if shutil.disk_usage(state.root).free + freed < needed + extra_bytes:
        raise DiskFull(state.root, needed=needed + extra_bytes)


def _require_no_data_loss(state: StateFolder, base: BaseModel, policy: PolicyInfo, images: ImageDataset) -> None:
    """Raise DataError if a class, or over a fifth of the images, is gone since the last vector was trained.

    A vector from the remaining images would replace the better one, which the aggregator then erases permanently. There
    is no check if the last vector was withdrawn.
    """
    last = read_stored(state.announcement, VectorInfo())
    is_foreign = policy.HasField("last_vector") and has_foreign_vector(state, policy)
    if last is None or is_foreign:
        last = policy.last_vector
    if last.base_digest != base.digest:
        return
    if (last.base_digest, last.sha256) in state.ledger.vectors(withdrawn=True):
        return
    # After a software downgrade, an older agent may have trained the last vector. It held out no test split, so its
    # image counts are compared with all images.
    is_in_history = is_foreign or TrainingHistory.read(state).trained in ("", last.sha256)
    training = images.subset("train") if is_in_history else images
    current_counts = training.class_counts
    last_counts = zip(base.classes, last.class_counts, strict=False)
    lost_classes = [label for label, count in last_counts if count and not current_counts[label]]
    if lost_classes or len(training) < MIN_REMAINING_FRACTION * last.sample_count:
        lost = f", none of {format_list(lost_classes)}" if lost_classes else ""
        raise DataError(
            f"{format_count(last.sample_count, base.classes.unit)} went into this hospital's last vector, and now "
            f"there are {len(training)}{lost}",
            remedy="check that the drive is mounted, with all its folders, then start again; if the images were "
            "removed on purpose, set data.allow_fewer_images = true",
        )
