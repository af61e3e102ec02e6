"""Further trainings that the site asks for, as far as this hospital's settings allow them, and their files.

Most are from merged networks. If the site has none that may be used, it asks for another vector from the base model.
"""

from __future__ import annotations

import hashlib
import shutil
from dataclasses import replace
from pathlib import Path

from agent.runtime import Agent
from agent.state_folder import State
from agent.training.finetune import Ready, deliver, fine_tune
from agent.training.time_window import must_wait
from agent.transport.disclosure_ledger import What
from datavector.errors import (
    AlreadyWithdrawn,
    DataVectorError,
    DiskFull,
    InternalError,
    Interrupted,
    Refused,
    TryAgain,
    Unreachable,
)
from datavector.utils.console import print_line
from datavector.wire.v1.exchange_pb2 import Network, VectorInfo

PASSING = (DiskFull, InternalError, Refused, TryAgain, Unreachable)  # errors after which another try may succeed


def train_on(agent: Agent, ready: Ready, network: Network | None, announced: VectorInfo) -> str:
    """Trains from the network that the site names, if this hospital's settings allow it now.

    Files of earlier networks are removed, as those networks may be revoked.

    Args:
        network: a merged one, or the base model if it has no version.
        announced: the vector that was trained from the base model. The new one is announced with the same images.
    Returns:
        The reason for not training, or not yet, as a sentence; "" if there is nothing to say.
    Raises:
        AlreadyWithdrawn: the hospital has withdrawn.
        Interrupted: the agent shall stop. The next call goes on.
    """
    training = agent.settings.training
    if network and (not agent.settings.trains_on or _how(network) in agent.refused):
        network = None
    folder = _folder(agent, network) if network else None
    forget_networks(agent, but=folder)
    if network is None or folder is None:
        return ""
    how, most = _how(network), f"training.most_again is {training.most_again}"
    if max(network.generation, 1) > training.most_again:
        return f"not trained {how}, which would be generation {network.generation}: {most}"
    if not _is_repeat(agent, network) and _trained_lately(agent, announced) >= training.most_again:
        return f"training {how} comes later: {most}, also within 24 hours"
    if must_wait(agent, f"training {how}"):
        return ""
    print_line(f"training {how}, for generation {network.generation}")
    try:
        _train(agent, ready, network, announced, folder)
    except (AlreadyWithdrawn, Interrupted) as error:
        if isinstance(error, AlreadyWithdrawn) or agent.stop.is_set():
            raise
        return ""  # its hours are over
    except PASSING as error:
        return f"training {how} is tried again: {error}"
    except DataVectorError as error:  # another try would end in the same way
        agent.refused.add(how)
        print_line(f"not trained {how}: {error}")
    shutil.rmtree(folder)
    return ""


def _train(agent: Agent, ready: Ready, network: Network, announced: VectorInfo, folder: Path) -> None:
    from agent.training.evaluation_visit import require_near

    files, start = State(folder), folder / "start.safetensors"
    if network.version:
        agent.client.fetch(network.weights, start, visit=network.version)
        require_near(ready.base, agent.state.vector, start, agent.settings.visits.largest_distance)
    # Two policies may have the same network, and each needs a vector of its own. The aggregator takes no vector twice,
    # so the seeds differ.
    seed = agent.settings.training.seed ^ int(folder.name[:7], 16)
    going_on = replace(ready, base=ready.base.going_on(start)) if network.version else ready
    _, sha256 = fine_tune(agent, going_on, files.training, files.vector, seed=seed)
    info = VectorInfo(
        base_digest=ready.base.digest,
        sha256=sha256,
        size=files.vector.stat().st_size,
        sequence=1 + network.last_sequence,
        sample_count=announced.sample_count,
        class_counts=announced.class_counts,
        start=network.version,
        generation=network.generation,
    )
    deliver(agent, info, files.vector)


def _how(network: Network) -> str:
    """The kind of a training, as a part of sentences."""
    return f"on from {network.version}" if network.version else "anew from the base model, as the site asks"


def _folder(agent: Agent, network: Network) -> Path:
    """The folder for one training. Its name is a hash, so that no name from the site becomes a path."""
    name = network.version or f"anew after {network.last_sequence}"
    return agent.state.further / hashlib.sha256(name.encode()).hexdigest()[:16]


def _is_repeat(agent: Agent, network: Network) -> bool:
    """True if a vector from this merged network has left before, as one that a restored aggregator has lost."""
    entries = agent.state.ledger.entries()
    return bool(network.version) and any(
        entry.what == What.VECTOR and entry.version == network.version for entry in entries
    )


def _trained_lately(agent: Agent, announced: VectorInfo) -> int:
    """The number of vectors that this hospital has sent within 24 hours, without the `announced` one."""
    return len({entry.sha256 for entry in agent.state.ledger.of_late(What.VECTOR)} - {announced.sha256})


def forget_networks(agent: Agent, but: Path | None = None) -> None:
    """Removes the files of all trainings from merged networks, except for the folder `but`."""
    for folder in agent.state.further.glob("*"):
        if folder != but:
            shutil.rmtree(folder, ignore_errors=True)  # the next call tries again
