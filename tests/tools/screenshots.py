"""Retake the pictures in docs/ from the demo: `python -m tests.tools.screenshots demo-out`."""

import io
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from PIL import Image

from tests.datavector.release.browser import Browser, browser
from tests.integration.processes import ROOT, Process, until

DOCS = ROOT / "docs"
WIDTH = 860
HEIGHT = 900


@contextmanager
def serve_page(store: Path, ca: Path, log: Path) -> Iterator[str]:
    """Serve the coordinator's page, and yield its URL."""
    server = Process(["serve", store, "--ca", ca, "--web", "--listen", "127.0.0.1:0"], log)
    try:
        yield until(lambda: re.search(r"http://127\.0\.0\.1:\d+", server.output), "an address", process=server)[0]
    finally:
        server.terminate()


def capture(tab: Browser, page: Path | str, height: int = HEIGHT) -> Image.Image:
    tab.open(page, width=WIDTH, height=height)
    return Image.open(io.BytesIO(tab.screenshot())).convert("RGB").crop((0, 0, WIDTH, height))


def main(demo: Path) -> None:
    with TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary)
        with (
            serve_page(demo / "sites/aggregator/store", demo / "certs/ca.crt", folder / "serve.log") as url,
            browser(folder / "profile") as tab,
        ):
            capture(tab, demo / "release/report.html", height=1460).save(DOCS / "report.png", optimize=True)
            capture(tab, url).save(DOCS / "coordinator.png", optimize=True)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
