"""Copies a release for Triton, with its out-of-distribution (OOD) score, which the signed file does not declare."""

from __future__ import annotations

import shutil
from pathlib import Path

from datavector.release import (
    DESCRIPTION_FILE,
    LABELS_FILE,
    MODEL_FILE,
    OOD_OUTPUT_DECLARATION,
    OOD_SCORE,
    TRITON_CONFIG_FILE,
)
from datavector.release.lineage import parse_description
from datavector.utils.fs import atomic_write, link_or_copy


def copy_for_triton(release: Path, folder: Path, model_file: Path) -> None:
    """Write Triton's configuration and the labels into a folder, and then the model, which completes the copy."""
    for name in (TRITON_CONFIG_FILE, LABELS_FILE):
        shutil.copyfile(release / name, folder / name)
    description = parse_description((release / DESCRIPTION_FILE).read_bytes())
    source = release / MODEL_FILE
    if not description.get("hasOodDetector"):
        link_or_copy(source, model_file)
        return
    dims = "-1, 1" if "maxImages" in description else "1"  # Triton adds the batch axis, except for a case-level model
    with (folder / TRITON_CONFIG_FILE).open("a", encoding="utf-8") as config:
        config.write(f'output {{ name: "{OOD_SCORE}" data_type: TYPE_FP32 dims: [ {dims} ] }}\n')
    with atomic_write(model_file) as file:
        file.write(source.read_bytes() + OOD_OUTPUT_DECLARATION)
