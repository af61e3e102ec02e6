"""The errors with which a consent check stops a task. `agent.participant.failures` defines the reaction to each."""

from datavector.errors import DataVectorError, UnreadableData


class WorkOutdated(DataVectorError):
    """A task has read an image, and that image was then excluded or edited. The task must be done again."""


class RosterOutdated(DataVectorError):
    """The agent cannot go on with its roster (the list of images that it works with).

    For example, too few of those images are left. The agent must make a new list from the hospital's current images.
    """


class ConsentUnknown(UnreadableData):
    """The agent cannot tell which images it may still use, for example because the manifest is unreadable.

    Until it can tell, the agent sends no vector or report. It deletes nothing because of this error.
    """


class StaleMount(ConsentUnknown):
    """The host has replaced a mounted folder or file, but the agent's container still sees the old one."""
