"""Writes a hospital's class counts beside a fetched release."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from datavector.errors import DataVectorError
from datavector.inference.prevalence import Prevalence
from datavector.release.lineage import read_description

logger = logging.getLogger(__name__)


def export_class_counts(settings: AgentSettings, release: Path) -> None:
    """Write this hospital's class counts beside a release, so that predictions can be adjusted to its prevalence.

    The counts can be computed from any adjusted prediction, so small ones are suppressed. The file is deleted if the
    export is disabled or there are no counts for the release's base model. A hand-written file is left alone.
    """
    target = Prevalence.path_beside(release)
    with suppress(OSError, KeyError, DataVectorError):  # for example, no agent runs here; the fetch still succeeds
        previous = Prevalence.read(target) if target.is_file() else None
        if previous and not previous.base:  # only a hand-written file names no base model
            return
        counts = Prevalence.read(StateFolder(settings.state).frequencies) if settings.export_class_counts else None
        if counts and counts.base != (base := read_description(release)["base"]["digest"]):
            # While the agent trains a new base model, the old release is still served.
            counts = previous if previous and previous.base == base else None
        if counts is None:
            target.unlink(missing_ok=True)
            return
        exported = counts.suppressed(settings.privacy.min_class_size)
        if exported != previous:
            exported.write(target, mode=0o644)
            logger.info(
                "%s: this hospital's class counts, for prevalence-adjusted probabilities. Whoever sees such a "
                "probability can compute the counts; export_class_counts=false omits the file",
                target,
            )
