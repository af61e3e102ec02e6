"""A *judgement* says whether a release is clearly worse than chance on the held-out patients, and so is rejected.

`judged.json` has a digest for each judged version: of the labelled images, and of the rejection, if any. So another
judgement is due when the images or their labels change, and when either record is lost.
"""

import json
import logging
from collections.abc import Sequence

from agent.data.splits import digest_held_out
from agent.releases.personalised_folder import PersonalisedFolder
from agent.state_folder import StateFolder
from datavector.data import ImageRecord
from datavector.data.image_identity import short_digest
from datavector.release.personalised import release_of
from datavector.release.rejections import lift_rejection, read_rejection, write_rejection
from datavector.utils.fs import write_json

logger = logging.getLogger(__name__)

WAY_BACK = "if labels are swapped, correct them and restart the agent; otherwise wait for the next version"


def judge(state: StateFolder, release: str, contradiction: str, records: Sequence[ImageRecord]) -> None:
    """Reject a release and stop serving it, if there is a `HeldOut.contradiction`. Otherwise lift its rejection."""
    folder = PersonalisedFolder(state.personalised)
    if contradiction:
        write_rejection(folder.root, release, f"on this hospital's held-out patients, {contradiction}")
        logger.warning("%s is rejected, as here %s; %s", release, contradiction, WAY_BACK)
        if release_of(folder.served) == release:
            folder.serve_nothing(release)
    elif read_rejection(folder.root, release):
        lift_rejection(folder.root, release)
        logger.info("%s is no longer rejected", release)
    mark_judged(state, release, records)


def mark_judged(state: StateFolder, release: str, records: Sequence[ImageRecord]) -> None:
    write_json(state.judgements, _read(state) | {release: _digest(state, release, records)}, mode=0o600)


def is_judged(state: StateFolder, release: str, records: Sequence[ImageRecord]) -> bool:
    return _read(state).get(release) == _digest(state, release, records)


def _digest(state: StateFolder, release: str, records: Sequence[ImageRecord]) -> str:
    return short_digest(digest_held_out(records), read_rejection(state.personalised, release))


def _read(state: StateFolder) -> dict[str, str]:
    try:
        return dict(json.loads(state.judgements.read_bytes()))
    except FileNotFoundError, ValueError, TypeError:
        return {}
