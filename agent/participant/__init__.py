"""The running agent: its main loop, its tasks, and its reactions to errors. Start reading at `loop`."""

from agent.participant.loop import Loop as Loop
from agent.participant.tasks import Participant as Participant
