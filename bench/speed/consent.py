"""The CPU time and memory of the agent's consent checks on a folder of DICOM files, and of one objection.

    python -m bench.speed.consent --images 2000 20000

Each step runs in a new process, as after a restart, and its time leaves out the imports. Memory is the peak resident
size. The files are on a local disk, and the agent's pause before its second look is skipped.
"""

import io
import multiprocessing
import resource
import shutil
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path

import numpy as np
from pydicom.dataset import Dataset
from pydicom.uid import ComputedRadiographyImageStorage, generate_uid

from agent.catalogue.roster import ALL_SPLITS
from agent.consent import guard
from agent.settings import PLACEHOLDER_CONNECTION, PREFIX, AgentSettings
from agent.state_folder import StateFolder
from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.speed.archive import ARCHITECTURE, CLASSES, SHAPE, SIZE
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.base_creation.create_base import create_base
from datavector.config import load_settings
from datavector.data import ImageDataset


def draw_dicom_folder(folder: Path, count: int, side: int) -> None:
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
        image.set_pixel_data(random.integers(0, 255, (side, side), dtype=np.uint8), "MONOCHROME2", 8)
        image.save_as(folder / CLASSES[number % 2] / f"{number}.dcm", enforce_file_format=True)


class Hospital:
    """The steps, in their order. One that needs a preparation restarts the clock after it."""

    def __init__(self, folder: Path) -> None:
        flags = {**PLACEHOLDER_CONNECTION, "data.path": folder / "images", "state": folder / "state"}
        self.folder = folder
        self.state = StateFolder(folder / "state")
        self.base = BaseModelFolder.load(folder / "base")
        self.guard = guard.ConsentGuard(
            load_settings(AgentSettings, None, flags, prefix=PREFIX), self.base, threading.Event()
        )
        self.started = time.process_time()

    def check_first(self) -> None:
        review = self.guard.check()
        self.guard.draw_up_roster(review, review.current, review.current.with_splits(validation=0, seed=0))

    def decode_first(self) -> None:
        images = self.guard.permit(ALL_SPLITS).images
        self.started = time.process_time()
        self._load(images)

    def check(self) -> None:
        self.guard.check()

    def check_again(self) -> None:
        self.guard.check()
        self.started = time.process_time()
        self.guard.check()

    def copy_cache(self) -> None:
        shutil.rmtree(shutil.copytree(self.state.images, self.folder / "copy"))

    def object(self) -> None:
        """From a running agent's check to the pixels for its next task."""
        self.guard.check().current.records[0].path.unlink()
        self.started = time.process_time()
        self._load(self.guard.permit(ALL_SPLITS).images)

    def _load(self, images: ImageDataset) -> None:
        images.prune_cache(self.base.input, self.state.images)
        images.decode(self.base.input, cache=self.state.images)


STEPS = {
    "First check": Hospital.check_first,
    "First decoding": Hospital.decode_first,
    "Check after a restart": Hospital.check,
    "Later check": Hospital.check_again,
    "A plain copy of the cache": Hospital.copy_cache,
    "One objection": Hospital.object,
}


def measure(step: Callable[[Hospital], None], folder: Path) -> list[str]:
    guard.SECOND_LOOK_SECONDS = 0
    hospital = Hospital(folder)
    with redirect_stdout(io.StringIO()):
        step(hospital)
    kibibytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return [f"{time.process_time() - hospital.started:.1f}", f"{kibibytes / 1024:.0f}"]


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--images", type=int, nargs="+", default=[2_000, 20_000])
    parser.add_argument("--side", type=int, default=512, help="of an image, in pixels of 8 bits")
    arguments = parser.parse_args()
    DINOV2_CONFIGS[ARCHITECTURE] = SHAPE
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["bench.speed.archive", "agent.consent.guard"])
    for count in arguments.images:
        with tempfile.TemporaryDirectory() as name, ProcessPoolExecutor(1, context, max_tasks_per_child=1) as pool:
            folder = Path(name)
            create_base(folder / "base", classes=CLASSES, architecture=ARCHITECTURE, weights="random", size=SIZE)
            draw_dicom_folder(folder / "images", count, arguments.side)
            rows = {title: pool.submit(measure, step, folder).result() for title, step in STEPS.items()}
        print_table(f"Consent checks of {count:,} DICOM files", ["CPU time, s", "Memory, MiB"], rows)


if __name__ == "__main__":
    main()
