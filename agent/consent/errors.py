"""The errors with which a consent check stops a task. `agent.participant.failures` defines the reaction to each."""

from datavector.errors import DataVectorError, UnreadableData


class WorkOutdated(DataVectorError):
    """An image that a task has read was excluded or edited afterwards, so the task must be done again."""


class RosterOutdated(DataVectorError):
    """The images on the roster can no longer be used, for example because too few are left.

    The agent must choose a new roster from the hospital's current images.
    """


class ConsentUnknown(UnreadableData):
    """The agent cannot tell which images are excluded, for example because the manifest is unreadable.

    Until it can, the agent sends no vector or report. This error alone never makes it delete its work.
    """


class StaleMount(ConsentUnknown):
    """The host has replaced a mounted folder or file, so the agent sees old data until it is mounted again."""
