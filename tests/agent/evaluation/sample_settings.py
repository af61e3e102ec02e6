"""An agent's settings for local evaluations."""

from pathlib import Path

from agent.settings import PLACEHOLDER_CONNECTION, AgentSettings
from datavector.config import load_settings


def make_settings(folder: Path, images: Path) -> AgentSettings:
    overrides = PLACEHOLDER_CONNECTION | {"data.path": images, "state": folder / "state"}
    return load_settings(AgentSettings, None, overrides, prefix="", environment={})
