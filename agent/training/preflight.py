"""Preflight checks before training. Each check yields one line: `ok` with details, or `FAIL` with a remedy."""

import logging
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from agent.data.splits import is_evaluation_only
from agent.identity import require_same_hospital
from agent.runtime import policy_name
from agent.settings import AgentSettings
from agent.state_folder import AGENT, UNCLAIMED_FILES, StateFolder
from agent.training.base_models import load_or_fetch_base
from agent.training.time_window import is_within_hours
from agent.transport.client import Client
from agent.transport.connection import require_hospital
from agent.transport.disclosure_ledger import Ledger
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data.notes import Note, summary_of
from datavector.errors import (
    BaseModelError,
    DataVectorError,
    DiskFull,
    GpuBusy,
    Interrupted,
    NotReady,
    UsageError,
    WrongHospital,
)
from datavector.pki.certificate import days_until, read_credentials
from datavector.release.card_fields import HOSPITAL_FIELDS, read_about
from datavector.training.disk_usage import RETRAINING_COPIES, estimate_state_bytes
from datavector.utils.console import format_count, format_list, print_line
from datavector.utils.fs import claim_folder, translate_disk_full
from datavector.utils.paths import is_dir, is_file
from datavector.wire.v1.exchange_pb2 import PolicyInfo

logger = logging.getLogger(__name__)

RENEW_DAYS = 30  # advise renewal this many days before the certificate expires

# For each check, the settings that its error message tells the user to look at, with their names in the Helm chart.
SETTINGS_BY_CHECK = {
    "certificate": "tls.certificate, tls.key, tls.ca; with Helm tls.secret",
    "state": "state; with Helm state.existingClaim",
    "aggregator": "aggregator",
    "disk": "state; with Helm state.size, state.existingClaim",
    "data": "data.path; with Helm data.hostPath, data.nfs, data.existingClaim too",
}


CheckReporter = Callable[[str, bool], None]
"""A callback that receives a check's line of output, and whether the check passed."""


class AmbiguousPolicy(UsageError):
    """The agent cannot tell which of the aggregator's merge policies to join. The user must set `policy` to one."""


def print_check(line: str, _passed: bool) -> None:
    """Print a check's line of output. `datavector agent --preflight` uses this reporter."""
    print_line(line)


def log_check(line: str, passed: bool) -> None:
    """Log a check's line of output. The agent uses this reporter when it starts.

    `line` may be a `Note`: a string that carries a summary that names nobody. In that case, log only the summary.
    """
    logger.log(logging.INFO if passed else logging.ERROR, "%s", summary_of(line))


class Preflight:
    """Runs checks, reports one line for each, and remembers the first error.

    If a check fails, the names of the settings that affect it are appended to the error's remedy.
    """

    def __init__(self, report: CheckReporter) -> None:
        self._report = report
        self.error: DataVectorError | None = None

    def check(self, name: str, run: Callable[[], str]) -> bool:
        """Run a check, and return whether it passed.

        Args:
            run: returns the text of the check's line, or raises DataVectorError.
        """
        return self.check_and_get(name, lambda: (True, run())) is not None

    def check_and_get[Result](self, name: str, run: Callable[[], tuple[Result, str]]) -> Result | None:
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
        start = f"ok    {name:<12} "
        self._report(Note(start + summary_of(detail), detail=[start, detail]), True)
        return result

    def raise_first_error(self) -> None:
        """Raise the error of the first failed check, if any."""
        if self.error is not None:
            raise self.error


def check_certificate(settings: AgentSettings) -> str:
    """Check that the certificate is valid, signed by the CA, and issued to the configured hospital, if one is set.

    Also fail if the state folder records vectors that were sent under another hospital's name, and are not withdrawn.
    """
    tls = settings.tls
    credentials = read_credentials(tls.certificate, tls.key, tls.ca)
    require_hospital(credentials.report, settings.hospital)
    with suppress(OSError):  # if the state folder is unreadable, `check_state` reports that
        require_same_hospital(StateFolder(settings.state), credentials.report.identity.name)
    days = days_until(credentials.expires_at)
    detail = f"issued to {credentials.report.hospital}, valid for {days} days"
    if days < RENEW_DAYS:
        detail += f"; renew {credentials.expiring_file} soon"
    return detail


def check_device(settings: AgentSettings) -> str:
    """Check that the training device is available, and return a line that names the CPU or the GPUs to be used."""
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
    # Probe the GPU only within the training hours, because at other times other programs may be using it.
    if is_within_hours(settings.training.hours):
        try:
            probe_gpu(selected)
        except GpuBusy as error:
            detail += f"; work will wait, as {error.message}"
    return detail


def check_state(settings: AgentSettings) -> str:
    """Check that the state folder is writable, and holds no other program's files.

    Create the folder if it is missing, and make it private to its owner.
    """
    try:
        settings.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not os.access(settings.state, os.W_OK):
            raise UsageError(f"{settings.state} is not writable", remedy="mount it writable for this user")
        with translate_disk_full(settings.state):
            claim_folder(settings.state, AGENT, allowed=UNCLAIMED_FILES)
        if settings.state.stat().st_uid == os.geteuid():
            settings.state.chmod(0o700)  # the folder holds decoded patient images
        personalised = StateFolder(settings.state).personalised
        if is_dir(personalised) and not os.access(personalised, os.W_OK):
            # A container runtime creates this folder as root if an inference server mounts it before it exists.
            # Recreate the empty folder, so that the agent can write to it.
            personalised.rmdir()
            personalised.mkdir()
    except OSError as error:
        raise UsageError(
            f"{settings.state} cannot be made ({error.strerror})", remedy="set state to a folder on a writable volume"
        ) from error
    return str(settings.state)


def check_consent(ledger: Ledger, base_digest: str) -> str:
    """Check that the hospital has not withdrawn from the federation.

    Return a line that lists the generations of the vectors that it has sent and not withdrawn.
    """
    ledger.require_consent(base_digest)
    generations = sorted({announcement.get("generation", 0) for announcement in ledger.announcements(base_digest)})
    if not generations:
        return "yes"
    return f"yes; vectors were sent of generation {', '.join(map(str, generations))}"


def check_datasheet(settings: AgentSettings) -> str:
    """Check that the dataset description (setting `datasheet`) is readable, and name its missing fields."""
    filled_fields = read_about(settings.datasheet).stated() if settings.datasheet else {}
    if not filled_fields:
        return "no dataset description"
    missing = [name for name in HOSPITAL_FIELDS if name not in filled_fields]
    return f"{settings.datasheet}; not stated: {format_list(missing) or 'nothing'}"


def check_disk(settings: AgentSettings, policy: PolicyInfo) -> str:
    """Check that the state folder has space for the base model, checkpoints and vectors.

    The base model may not be downloaded yet, so assume the worst case, in which all its layers are trained. Files that
    already exist are subtracted from the space needed.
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
    return sum(file.stat().st_size for file in (path, *path.rglob("*")) if is_file(file))


def check_aggregator(settings: AgentSettings, client: Client) -> tuple[PolicyInfo, str]:
    """Connect to the aggregator, and select the policy to take part in.

    Raises:
        Unreachable, TryAgain: the client has stopped retrying.
        AmbiguousPolicy: the settings do not select exactly one of the aggregator's policies.
    """
    reply = client.describe()
    # Uploads and withdrawals open a separate TLS connection to read the server's identity. Test it now, to fail early.
    client.server_identity()
    if reply.hospital != client.hospital:
        raise WrongHospital(certificate=reply.hospital, claimed=client.hospital)
    if not reply.policies:
        raise NotReady("the aggregator has no policy yet", remedy="start the agent again when it has one")
    candidates = [policy for policy in reply.policies if settings.policy in (None, policy.name)]
    if len(candidates) > 1:  # no setting names a policy, so keep the one that the agent used at its last start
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
            remedy="ask the aggregator's team to confirm that digest, as after `base upgrade`, and then set base to it",
        )
    if not policy.base_digest:
        raise BaseModelError(
            f"policy {policy.name} has no base model yet", remedy="ask the aggregator's team to import it"
        )
    return policy, f"{client.address}, policy {policy.name}: {policy.waiting_for}"


def check_base_model(settings: AgentSettings, client: Client, policy: PolicyInfo) -> tuple[BaseModelFolder, str]:
    """Load the policy's base model, downloading it if needed. Return it with a line for the preflight output."""
    base, source = load_or_fetch_base(StateFolder(settings.state), client, policy)
    if base.timm is not None:
        from datavector.backbones.factory import build_model  # imports torch, which takes seconds

        # Build the network once, so that a missing or incompatible timm fails now, before any image is decoded.
        build_model(base)
    noun = "findings" if base.classes.is_multilabel else "classes"
    detail = f"{base.architecture}, {len(base.classes.output_names)} {noun}, {base.digest[:19]}, {source}"
    if base.origin.licence_warning:
        detail += f"; warning: {base.origin.licence_warning}"
    if base.origin.source:
        detail += f"; weights of {base.origin}"
    if not is_evaluation_only(settings):
        detail += "; retired" if base.is_retired else f"; vectors get {100 * base.recipe.noise:g}% noise"
    return base, detail
