"""The agent's loop, entered after the preflight checks."""

from agent.participant import Loop, Participant
from agent.training.finetune import deliver_first_vector, train_vector


def contribute(agent, inputs):
    vector = train_vector(agent, inputs)
    deliver_first_vector(agent, vector)
    return vector


def poll_releases(agent, inputs, vector, *, once, trains=True):
    participant = Participant(agent, trains=trains, scans=not once)
    participant.take_part(inputs, vector)
    Loop(participant, once=once).run()


def stand_by(agent):
    participant = Participant(agent)
    participant.stand_by()
    Loop(participant, once=False).run()
