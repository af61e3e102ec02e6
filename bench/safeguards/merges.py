"""A simulation's vectors and merged weights, without the screening and the release that the merge Job adds."""

from pathlib import Path

from datavector.artifacts.base_model import BaseModelFolder
from datavector.merge import MergeInput, merge_vector_files
from datavector_trials.simulation.federation import Federation


def stored_vectors(federation: Federation, generation: int) -> dict[str, Path]:
    """Return the vectors of a generation by hospital."""
    paths = {name: federation.vector_path(name, generation) for name in federation.hospitals}
    return {name: path for name, path in paths.items() if path.is_file()}


def start_model(federation: Federation, generation: int) -> BaseModelFolder:
    """Return the base model as it is for the vectors of a generation."""
    return federation.base.starting_from(merged_weights(federation, generation - 1)) if generation else federation.base


def merged_weights(federation: Federation, generation: int) -> Path:
    """Return the merge of all vectors up to a generation, with the shared head."""
    path = federation.folder / "merged" / f"{generation}.safetensors"
    if not path.is_file():
        vectors = [*map(MergeInput, stored_vectors(federation, generation).values())]
        merge_vector_files(start_model(federation, generation), vectors, federation.base.recipe.method, {}, path)
    return path
