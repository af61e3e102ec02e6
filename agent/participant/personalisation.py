"""The task that puts the aggregator's current released model into `personalised/`, for the hospital's own server.

If possible, the model is first personalised, which means adapted to this hospital's images. Otherwise the folder gets
the released model unchanged.
"""

import logging
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ValidationError

from agent.catalogue.roster import ALL_SPLITS
from agent.consent.errors import WorkOutdated
from agent.consent.guard import ConsentGuard
from agent.data.splits import is_test_split_independent
from agent.data.training_history import delivered_vectors, has_complete_history
from agent.participant.phases import Participating, Phase, StandingBy
from agent.releases.confirmation import write_confirmation
from agent.releases.download import ReleaseDownload, verify_download
from agent.releases.judgements import WAY_BACK, judge
from agent.releases.page_header import update_page_header
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.personalised_model import install_model, run_cached
from agent.releases.revocation import check_held_models, end_models
from agent.runtime import Agent
from agent.state_folder import StateFolder
from agent.training.finetune import load_images
from agent.transport.client import safe_join
from agent.transport.erasure_request import is_listed
from datavector.data import ImageDataset
from datavector.data.image_identity import short_digest
from datavector.errors import CertificateError, NotReady
from datavector.personalisation.choice import METHOD_VERSION
from datavector.personalisation.fitting import OwnModel, fit_personalised_model
from datavector.personalisation.write import describe_model
from datavector.pki.authority import create_agent_signer
from datavector.pki.certificate import load_chain_and_key
from datavector.release import REPORT_FILE
from datavector.release.lineage import is_interim, read_description, thresholds
from datavector.release.personalised import is_personalised
from datavector.release.rejections import read_rejection
from datavector.release.schema import ReleaseInfo
from datavector.release.states import delete_replaced_states, is_linked, newest_state
from datavector.utils.digest_cache import cached_sha256
from datavector.utils.fs import canonical_json, write_json
from datavector.utils.paths import is_dir

logger = logging.getLogger(__name__)


class LastFit(BaseModel):
    """The inputs and result of the last attempt to adapt a released model to this hospital (`personalised.json`).

    The agent fits a new personalised model if the inputs have changed.

    Attributes:
        version: the version of the personalised model; if the fit gave none, the version of the released model.
        reason: why the fit gave no model; "" if it gave one.
        samples: one digest for each test image with its labels. A new or relabelled image causes a new fit. A removed
            image does not.
        sources: one digest of all other inputs: the fitting method's version, the released model and its thresholds,
            the hospital's own fine-tuned weights, and the signing certificate.
    """

    format: Literal["datavector-personalised/1"] = "datavector-personalised/1"
    version: str = ""
    reason: str = ""
    sources: str = ""
    samples: frozenset[str] = frozenset()

    @classmethod
    def read(cls, state: StateFolder) -> LastFit:
        try:
            return cls.model_validate_json(state.last_fit.read_bytes())
        except FileNotFoundError, ValidationError:
            return cls()


def follow_served_release(agent: Agent, phase: Phase, policy: str) -> None:
    """Download the current release of the merge policy `policy`, and hand it to the hospital's inference server.

    `_choose_model` decides whether the server gets a personalised copy or the release unchanged. The server keeps its
    old model until the new one is ready, or rejected.
    """
    state = agent.state
    folder = PersonalisedFolder(state.personalised)
    awaits_vector = agent.settings.personalised_model and not isinstance(phase, Participating | StandingBy)
    if awaits_vector and is_personalised(folder.served):
        return
    _require_signing_key(state)
    try:
        release = _download(agent, policy)
    except NotReady:  # there is no release yet, or the aggregator is being restored
        return
    if not read_rejection(folder.root, release.name):
        version, reason = _choose_model(agent, phase, release)
    if rejection := read_rejection(folder.root, release.name):  # a fit may just have rejected it
        folder.serve_nothing(release.name)
        message = f"{folder.current}: nothing is served, because {release.name} is rejected: {rejection}; {WAY_BACK}"
        agent.status.update("personalised model", message, logging.WARNING)
        return
    if not is_linked(folder.current, version):
        if not _is_still_served(agent, policy, release.name):
            return
        folder.switch_to(version)
        end_models(state)  # if `datavector withdraw` has run during the fit, delete the model that was just installed
        if not agent.settings.offline_dir:
            write_confirmation(folder.root)
    delete_replaced_states(folder.root / release.name)
    # The header of the hospital's HTML evaluation report depends on which model the hospital serves. Refresh the header
    # even if that model is unchanged, because an evaluation may have rewritten the report.
    update_page_header(state)
    if reason:
        message = f"{folder.current}: the release {version} itself is served, because {reason}"
    else:
        message = f"{folder.current}: the personalised model {version} is served; see its {REPORT_FILE}"
    agent.status.update("personalised model", message, logging.WARNING if reason else logging.INFO)


def _require_signing_key(state: StateFolder) -> None:
    try:
        load_chain_and_key(state.signer_certificate, state.signer_key)
    except CertificateError:
        create_agent_signer(state.signer_certificate, state.signer_key)
        logger.info("%s: the certificate of a new key, which signs personalised models", state.signer_certificate)


def _download(agent: Agent, policy: str) -> Path:
    release = agent.client.describe_release(policy)
    download = ReleaseDownload(release, safe_join(agent.state.personalised, release.version))
    if not download.is_installed():
        download.fetch(agent, partial(verify_download, ca=agent.settings.tls.ca, report=logger.debug))
        download.install()
    return newest_state(download.folder)


def _is_still_served(agent: Agent, policy: str, release: str) -> bool:
    """Whether the aggregator still serves the model `release`, which may have been revoked during the fit.

    An offline agent cannot ask the aggregator. Instead it deletes the models that it knows to be revoked, and returns
    whether `release` is still on disk.
    """
    if agent.settings.offline_dir:
        check_held_models(agent)
        return release in PersonalisedFolder(agent.state.personalised).releases()
    return agent.client.describe_release(policy).version == release


def _choose_model(agent: Agent, phase: Phase, release: Path) -> tuple[str, str]:
    """Choose what the hospital serves: a personalised copy of the model `release`, or `release` unchanged.

    Fit the personalised model first if necessary. Return (version, reason), where `reason` says why the model is not
    personalised, and is "" if it is.
    """
    description = read_description(release)
    if not agent.settings.personalised_model:
        return release.name, "personalised_model is off"
    if isinstance(phase, StandingBy):
        return release.name, "this hospital has withdrawn"
    if not isinstance(phase, Participating):
        return release.name, "the agent has yet to read its images, or to deliver its vector"
    last = LastFit.read(agent.state)
    is_installed = last.version.startswith(release.name) and is_dir(agent.state.personalised / last.version)
    # The agent now works with another base model than the one that `release` was built on, so it cannot personalise
    # `release`. Keep the result of an earlier fit if there is one.
    if description["base"]["digest"] != phase.inputs.base.digest:
        return (last.version, last.reason) if is_installed else (release.name, "it is of another base model")
    if reason := _why_unusable(agent.state, phase, phase.inputs.images):
        return release.name, reason
    own_model = _find_own_model(agent.state, phase)
    sources = _digest_sources(agent.state, description, own_model)
    samples = frozenset(short_digest(*record.pixels, *record.labels) for record in phase.inputs.images.subset("test"))
    if not (is_installed and last.sources == sources and samples <= last.samples):
        version, reason = _fit(agent, phase, release, own_model)
        last = LastFit(version=version, reason=reason, sources=sources, samples=samples)
        if not read_rejection(agent.state.personalised, release.name):  # or a lift would bring no new fit
            write_json(agent.state.last_fit, last.model_dump(mode="json"), mode=0o600)
    return last.version, last.reason


def _why_unusable(state: StateFolder, phase: Participating, images: ImageDataset) -> str:
    if not len(images.subset("test")):
        return "this hospital has no test split"
    if not (
        has_complete_history(state, phase.inputs.policy, phase.vector) and is_test_split_independent(images.records)
    ):
        return "patients of the test split may have been trained on"
    return ""


def _find_own_model(state: StateFolder, phase: Participating) -> OwnModel | None:
    """Return the hospital's own model: the base model, fine-tuned on this hospital's images alone.

    Return None unless its vector was delivered and is still valid: neither withdrawn, nor listed by an erasure.
    """
    vector = phase.vector
    key = (vector.base_digest, vector.sha256)
    is_invalid = key in state.ledger.vectors(withdrawn=True) or is_listed(state.ledger, *key)
    weights = state.find_own_model(phase.inputs.base, vector)
    if is_invalid or weights is None or vector.sha256 not in delivered_vectors(state):
        return None
    return OwnModel(weights, vector.sha256, [*vector.class_counts])


def _digest_sources(state: StateFolder, release: ReleaseInfo, own_model: OwnModel | None) -> str:
    return short_digest(
        canonical_json([METHOD_VERSION, release["version"], thresholds(release), release.get("about")]).decode(),
        own_model.sha256 if own_model else "",
        cached_sha256(state.signer_certificate),
        *["interim"] * is_interim(release),  # the personalised model repeats that mark
    )


def _fit(agent: Agent, phase: Participating, release: Path, own_model: OwnModel | None) -> tuple[str, str]:
    base = phase.inputs.base
    guard = ConsentGuard(agent.settings, base, agent.stop, phase.watch.update.number)
    ledger = agent.state.ledger
    decisions = ledger.decisions()
    ledger.require_consent(base.digest)
    permit = guard.permit(ALL_SPLITS, learns=True)

    def require_valid() -> None:
        permit.require_valid(guard.check())
        # Discard the fit if the hospital has withdrawn from the consortium, or rejoined it, since the fit began.
        # `ledger.decisions()` lists all such events.
        if ledger.decisions() != decisions:
            raise WorkOutdated("this hospital has withdrawn or rejoined during the fit", remedy="it is discarded")

    if reason := _why_unusable(agent.state, phase, permit.images):
        return release.name, reason
    training, test = load_images(agent, replace(phase.inputs, images=permit.images), ("train", "test"))
    if not len(test):
        return release.name, "no image of the test split can be decoded"
    record_fit = partial(guard.record_fit, permit, vector=own_model.sha256 if own_model else "")
    record_fit(release.name)
    model = fit_personalised_model(release, base, own_model, training, test, partial(run_cached, agent))
    judge(agent.state, release.name, model.test.contradiction, phase.inputs.images.records)
    if reason := model.test.why_unusable():
        return release.name, reason
    record_fit(describe_model(model)["version"])
    version = install_model(agent.state, model, require_valid)
    logger.info(
        "%s has these scores: %s; and this detector: %s", version, model.choice.scores, model.describe_detector()
    )
    return version, ""
