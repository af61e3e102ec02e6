"""How a consent check stops a task. `agent.participant.failures` says what follows each."""

from datavector.errors import DataVectorError, UnreadableData


class WorkOutdated(DataVectorError):
    """An image that a task has read is excluded or edited now. The task must be done again."""


class RosterOutdated(DataVectorError):
    """The roster's images have changed too much to go on with. The agent must choose its images again."""


class ConsentUnknown(UnreadableData):
    """The agent cannot tell which images are excluded. It sends nothing, and discards nothing on that account."""


class StaleMount(ConsentUnknown):
    """The agent sees an old copy of the data, until they are mounted again."""
