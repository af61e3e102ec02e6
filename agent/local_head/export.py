"""Writes the model with the hospital's local head beside a fetched release."""

import logging
from pathlib import Path

from agent.local_head.files import local_head_path
from agent.runtime import Agent
from datavector.errors import DataVectorError
from datavector.release import local_model_path

logger = logging.getLogger(__name__)


def export_local_head(agent: Agent, release: Path, version: str) -> None:
    """Write the model with the local head beside a release, or remove it, as the setting `export_local_head` says."""
    source = local_head_path(agent.state, version)
    target = local_model_path(release)
    if not agent.settings.export_local_head:
        target.unlink(missing_ok=True)
    elif not source.is_file():
        target.unlink(missing_ok=True)
        message = f"{version} has no local head yet: run the agent with export_local_head, then fetch it again"
        agent.status.update("local head", message, logging.WARNING)
    elif not target.is_file():
        from datavector.inference.local_head import LocalHead  # imports onnx

        try:
            LocalHead.read(source).export(release)
            logger.info("%s: has the local head, which reveals who was a patient; keep it in this hospital", target)
        except DataVectorError as error:  # must not keep a newer release away
            agent.status.update("local head", f"the local head is not exported: {error}", logging.WARNING)
