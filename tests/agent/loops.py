"""The agent's loop, entered after the preflight checks."""

from agent.catalogue_file import read_catalogue
from agent.consent.guard import ConsentGuard
from agent.participant import Loop, Participant
from agent.training.finetune import build_first_vector, deliver_first_vector


def draw_up_roster(agent, inputs):
    """List a test's own records in a manifest, and put them on the roster with their splits."""
    data = agent.settings.data
    manifest = data.folder / "manifest.csv"
    rows = [f"{record.path},{record.label},{record.group},{record.split}" for record in inputs.images]
    manifest.write_text("\n".join(["file,label,patient,split", *rows]))
    agent.settings = agent.settings.model_copy(update={"data": data.model_copy(update={"path": manifest})})
    guard = ConsentGuard(agent.settings, inputs.base, agent.stop)
    review = guard.check()
    guard.draw_up_roster(review, inputs.images, inputs.images)


def contribute(agent, inputs):
    vector = build_first_vector(agent, inputs)
    deliver_first_vector(agent, vector)
    return vector


def poll_releases(agent, inputs, vector, *, once):
    if not read_catalogue(agent.state).roster.base:
        draw_up_roster(agent, inputs)
    participant = Participant(agent, scans=not once)
    participant.take_part(inputs, vector)
    Loop(participant, once=once).run()


def stand_by(agent):
    participant = Participant(agent)
    participant.stand_by()
    Loop(participant, once=False).run()
