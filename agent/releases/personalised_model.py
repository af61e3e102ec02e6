"""Fits the hospital's personalised model, and writes and signs its folder."""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from agent.data.last_result import cached_array
from agent.releases.download import staging_folder
from agent.runtime import Agent
from agent.state_folder import StateFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.errors import Interrupted
from datavector.personalisation.choice import METHOD_VERSION
from datavector.personalisation.fitting import PersonalisedModel
from datavector.personalisation.write import describe_model, write_personalised_model
from datavector.release import MODEL_FILE
from datavector.release.checksums import read_checksums
from datavector.release.graph.ensemble import Ensemble, Output
from datavector.release.signature import write_signature
from datavector.utils.console import progress
from datavector.utils.digest_cache import cached_sha256
from datavector.utils.paths import is_dir


def run_cached(
    agent: Agent, ensemble: Ensemble, images: NDArray[np.uint8], outputs: Sequence[Output]
) -> dict[Output, FloatArray]:
    """Run the networks once for a model file. A release is fitted again when its thresholds or description change."""

    @cache
    def run() -> dict[Output, FloatArray]:
        with progress(f"personalising {ensemble.release.name}") as show:

            def on_progress(done: int, total: int) -> None:
                if agent.stop.is_set():
                    raise Interrupted("stopped while personalising a release", remedy="start it again to go on")
                show(done, total)

            use_gpu = agent.settings.training.device != "cpu"
            return ensemble.run(images, outputs, use_gpu=use_gpu, on_progress=on_progress)

    files = filter(None, (ensemble.release / MODEL_FILE, ensemble.own_weights))
    networks = np.array([str(METHOD_VERSION), *map(cached_sha256, files)])
    purpose = "test" if Output.RELEASE_LOGITS in outputs else "detector"

    def load(output: Output) -> FloatArray:
        folder = agent.state.personalised_outputs / purpose / output.name.lower()
        return cached_array(folder, (networks, images), lambda: run()[output])

    return {output: load(output) for output in outputs}


def install_model(state: StateFolder, model: PersonalisedModel, require_valid: Callable[[], None]) -> str:
    """Put the signed model beside the served one, and return its version.

    Args:
        require_valid: called when all is written. If it raises, nothing stays.
    """
    folder = state.personalised / describe_model(model)["version"]
    with _staged(folder) as staging:
        write_personalised_model(staging, model)
        require_valid()
        if not is_dir(folder):  # an equal model may be in use
            staging.rename(folder)
    write_signature(folder, read_checksums(folder), certificate=state.signer_certificate, key=state.signer_key)
    return folder.name


@contextmanager
def _staged(folder: Path) -> Iterator[Path]:
    staging = staging_folder(folder)
    shutil.rmtree(staging, ignore_errors=True)
    try:
        yield staging
    finally:
        shutil.rmtree(staging, ignore_errors=True)
