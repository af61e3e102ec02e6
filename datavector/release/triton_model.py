"""Declares a release's out-of-distribution (OOD) score to Triton, and copies a release into its model repository."""

import shutil
from pathlib import Path

from datavector.release import DESCRIPTION_FILE, LABELS_FILE, MODEL_FILE, OOD_SCORE, TRITON_CONFIG_FILE
from datavector.release.formats import parse_description
from datavector.release.graph.load import load_graph
from datavector.release.graph.subgraph import serialise
from datavector.release.schema import ReleaseInfo
from datavector.utils.fs import atomic_write, link_or_copy


def with_ood_output(config: str, description: ReleaseInfo) -> str:
    """Return a `config.pbtxt` that declares the OOD score, if the release has a detector."""
    if not description.get("hasOodDetector") or f'"{OOD_SCORE}"' in config:
        return config
    dims = "-1, 1" if "maxImages" in description else "1"  # Triton adds the batch axis, except for a case-level model
    return f'{config}output {{ name: "{OOD_SCORE}" data_type: TYPE_FP32 dims: [ {dims} ] }}\n'


def copy_for_triton(release: Path, folder: Path, model_file: Path) -> None:
    """Write Triton's configuration and the labels into a folder, and then the model, which completes the copy."""
    signed_config = (release / TRITON_CONFIG_FILE).read_text(encoding="utf-8")
    config = with_ood_output(signed_config, parse_description((release / DESCRIPTION_FILE).read_bytes()))
    (folder / TRITON_CONFIG_FILE).write_text(config, encoding="utf-8")
    shutil.copyfile(release / LABELS_FILE, folder / LABELS_FILE)
    if config == signed_config:
        link_or_copy(release / MODEL_FILE, model_file)
    else:
        with atomic_write(model_file) as file:
            file.write(serialise(load_graph(release)))
