"""Deletes checkpoints, cached features and other files that may hold data of a patient who is now excluded.

Each function is idempotent, so the agent can run it again after a crash.
"""

import shutil
from collections.abc import Iterable
from pathlib import Path

from agent.data.training_history import delivered_vectors
from agent.state_folder import StateFolder
from datavector.training.disk_usage import RESULT_FILE
from datavector.utils.fs import sha256_file
from datavector.utils.paths import glob, is_dir, is_file


def delete_reports(state: StateFolder) -> None:
    """Delete what evaluations have left in the state folder: cached features and logits, and the local report."""
    _delete([state.baselines, *glob(state.root, f"{state.page.stem}.*")])
    delete_scratch_folders(state)


def delete_scratch_folders(state: StateFolder) -> None:
    """Delete what a killed task has left: a release that may be revoked."""
    _delete(filter(is_dir, glob(state.evaluation_folder, "*")))


def delete_trainings(state: StateFolder) -> bool:
    """Delete checkpoints, and undelivered vectors with their weights. Return whether there was anything to delete."""
    paths = {*glob(state.training, "*"), *glob(state.retrainings, "*/training"), *glob(state.retrainings, "*/vector.*")}
    if is_file(state.vector):
        sha256 = sha256_file(state.vector)
        if sha256 in delivered_vectors(state):
            paths -= {state.training / RESULT_FILE, state.tuned_weights, state.own_model(sha256)}
        else:
            paths.add(state.vector)
    _delete(paths)
    return bool(paths)


def _delete(paths: Iterable[Path]) -> None:
    for path in [*paths]:
        if is_dir(path):
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
