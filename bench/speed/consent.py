"""The time of the agent's consent check on unchanged images, beside that of `datavector check`.

    python -m bench.speed.consent --images 50000

The images have 16 x 16 pixels, and are on a local disk. Larger ones slow down only `datavector check`, which decodes
them. A process's first consent check reads the DICOM headers; later ones have them in memory.
"""

from __future__ import annotations

import io
import tempfile
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

import numpy as np
from pydicom.dataset import Dataset
from pydicom.uid import ComputedRadiographyImageStorage, generate_uid

from agent.consent.guard import ConsentGuard
from agent.settings import PLACEHOLDER_CONNECTION, PREFIX, AgentSettings
from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.speed.archive import ARCHITECTURE, CLASSES, SHAPE, SIZE, draw_archive
from datavector.artifacts.base_model import BaseModel
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.backbones.factory import create_base
from datavector.commands.main import command_line
from datavector.config import load_settings
from datavector.data.index.dicom_headers import clear_header_cache


def draw_dicom_folder(folder: Path, count: int) -> Path:
    random = np.random.default_rng(count)
    for label in CLASSES:
        (folder / label).mkdir(parents=True)
    for number in range(count):
        image = Dataset()
        image.SOPClassUID = ComputedRadiographyImageStorage
        image.Modality = "CR"
        image.PatientID = f"p{number}"
        image.StudyInstanceUID = generate_uid()
        image.SeriesInstanceUID = generate_uid()
        image.set_pixel_data(random.integers(0, 255, (16, 16), dtype=np.uint8), "MONOCHROME2", 8)
        image.save_as(folder / CLASSES[number % 2] / f"{number}.dcm", enforce_file_format=True)
    return folder


def measure(images: Path, base: BaseModel, state: Path) -> list[str]:
    flags = {**PLACEHOLDER_CONNECTION, "data.path": images, "state": state}
    guard = ConsentGuard(load_settings(AgentSettings, None, flags, prefix=PREFIX), base)
    review = guard.check()
    guard.draw_up_roster(review, review.current, review.current.with_splits(validation=0, seed=0))
    clear_header_cache()
    first, later = (seconds_of(guard.check) for _ in range(2))
    clear_header_cache()
    command = seconds_of(partial(command_line(), ["check", str(images), f"--base={base.path}"], standalone_mode=False))
    return [f"{first:.1f}", f"{later:.1f}", f"{command:.1f}", f"{later / command:.3f}"]


def seconds_of(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--images", type=int, default=50_000)
    count = parser.parse_args().images
    DINOV2_CONFIGS[ARCHITECTURE] = SHAPE
    with tempfile.TemporaryDirectory() as folder, redirect_stdout(io.StringIO()):
        base = create_base(
            Path(folder, "base"), classes=CLASSES, architecture=ARCHITECTURE, weights="random", size=SIZE
        )
        rows = {
            layout: measure(draw(Path(folder, layout), count), base, Path(folder, f"{layout} state"))
            for layout, draw in {"Manifest": draw_archive, "DICOM folder": draw_dicom_folder}.items()
        }
    columns = ["First check, s", "Later check, s", "datavector check, s", "Ratio"]
    print_table(f"Consent check of {count:,} images", columns, rows)


if __name__ == "__main__":
    main()
