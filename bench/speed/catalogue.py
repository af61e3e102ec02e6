"""The CPU time and memory of an agent's unchanged start, of `patient show` and of `erase`, and the size of its records.

    python -m bench.speed.catalogue --images 5000 50000 --exports 30

Each patient has one image. Each step runs in a new process, and its time leaves out the imports. Memory is the peak
resident size. A start is the agent's main task without the network: it chooses the images, finds its training finished,
and checks consent as before an upload.
"""

import io
import multiprocessing
import resource
import shutil
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout, suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from agent.consent import guard
from agent.metrics import Metrics
from agent.participant.preparation import adopt_images
from agent.patient.erase import erase_patients
from agent.patient.plan import Order
from agent.patient.show import show_patients
from agent.runtime import Agent
from agent.settings import PLACEHOLDER_CONNECTION, PREFIX, AgentSettings
from agent.state_folder import BACKUP_FILES, StateFolder
from agent.training.finetune import build_first_vector
from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.speed.archive import ARCHITECTURE, CLASSES, SHAPE, draw_archive
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.base_creation.create_base import create_base
from datavector.config import load_settings
from datavector.errors import DataVectorError
from datavector.wire.v1.exchange_pb2 import PolicyInfo

SIZE = 42  # the smallest, so that the first training is quick


class Hospital:
    """The steps. `export` is the number of the export that the manifest has, or is to get."""

    def __init__(self, folder: Path, export: int) -> None:
        flags = {**PLACEHOLDER_CONNECTION, "data.path": folder / "images", "state": folder / "state"}
        flags |= {"training.epochs": 1, "training.batch_size": 256, "training.device": "cpu"}
        self.settings = load_settings(AgentSettings, None, flags, prefix=PREFIX)
        self.agent = Agent(self.settings, None, Metrics())  # type: ignore[arg-type]
        self.base = BaseModelFolder.load(folder / "base")
        self.guard = guard.ConsentGuard(self.settings, self.base, self.agent.stop)
        self.manifest = folder / "images/manifest.csv"
        self.prefix = f"e{export}x" if export else "p"

    def start(self) -> None:
        inputs, _ = adopt_images(self.agent, self.base, PolicyInfo(), scans=False)
        permit = self.guard.permit(("train", "val"))
        vector = build_first_vector(self.agent, replace(inputs, images=permit.images))
        permit.require_valid(self.guard.check())
        self.guard.record_fit(permit, vector.sha256, "")  # stands for the upload's record

    def export(self) -> None:
        header, *rows = self.manifest.read_text(encoding="utf-8").splitlines()
        renamed = (f"{row.rpartition(',')[0]},{self.prefix}{number}" for number, row in enumerate(rows))
        self.manifest.write_text("\n".join([header, *renamed]), encoding="utf-8")
        self.guard.check()

    def show(self) -> None:
        show_patients(self.settings, [f"{self.prefix}1"], as_json=False)

    def erase(self) -> None:
        """On a copy of the records, so that later starts are unchanged ones. It fails to send the request."""
        copy = self.settings.state.with_name("copy")
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(self.settings.state, copy, ignore=shutil.ignore_patterns("images", "training"))
        with suppress(DataVectorError):
            order = Order([f"{self.prefix}1"], timedelta(days=28))
            erase_patients(self.settings.model_copy(update={"state": copy}), order, lambda _: True)


STEPS = {"Unchanged start": Hospital.start, "`patient show`": Hospital.show, "`patient erase`": Hospital.erase}


def measure(step: Callable[[Hospital], None], folder: Path, export: int) -> list[str]:
    DINOV2_CONFIGS[ARCHITECTURE] = SHAPE
    hospital = Hospital(folder, export)
    started = time.process_time()
    with redirect_stdout(io.StringIO()):
        step(hospital)
    kibibytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    backup = sum(path.stat().st_size for path in (folder / "state").iterdir() if path.name in BACKUP_FILES)
    return [f"{time.process_time() - started:.1f}", f"{kibibytes / 1024:.0f}", f"{backup / 2**20:.1f}"]


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--images", type=int, nargs="+", default=[5_000, 50_000])
    parser.add_argument("--exports", type=int, default=30, help="each with new pseudonyms")
    arguments = parser.parse_args()
    DINOV2_CONFIGS[ARCHITECTURE] = SHAPE
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["bench.speed.archive", "agent.participant.preparation", "agent.patient.erase"])
    for count in arguments.images:
        with tempfile.TemporaryDirectory() as name, ProcessPoolExecutor(1, context, max_tasks_per_child=1) as pool:
            folder = Path(name)
            create_base(folder / "base", classes=CLASSES, architecture=ARCHITECTURE, weights="random", size=SIZE)
            shutil.copytree(
                folder / "base", StateFolder(folder / "state").base(BaseModelFolder.load(folder / "base").digest)
            )
            draw_archive(folder / "images", count)
            pool.submit(measure, Hospital.start, folder, 0).result()
            rows = {title: pool.submit(measure, step, folder, 0).result() for title, step in STEPS.items()}
            for export in range(1, arguments.exports + 1):
                pool.submit(measure, Hospital.export, folder, export).result()
            for title, step in STEPS.items() if arguments.exports else ():
                later = f"{title}, after {arguments.exports} exports"
                rows[later] = pool.submit(measure, step, folder, arguments.exports).result()
        print_table(f"The catalogue of {count:,} images", ["CPU time, s", "Memory, MiB", "Backup, MiB"], rows)


if __name__ == "__main__":
    main()
