"""A running agent: its loop, its tasks, and what follows when one fails."""

from agent.participant.loop import Loop as Loop
from agent.participant.tasks import Participant as Participant
