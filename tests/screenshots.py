"""Retake the pictures in docs/ from the demo and the tutorial: `python -m tests.screenshots demo-out out/knee`."""

from __future__ import annotations

import io
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from PIL import Image

from tests.datavector.release.browser import Browser, browser
from tests.integration.processes import ROOT, Process, until
from tests.replay import replay

DOCS = ROOT / "docs"
WIDTH = 860
HEIGHT = 900
BORDER = 8
ABOUT_KNEE = {"purpose": "Grades knee osteoarthritis (kl0 to kl4) in the tutorial, not for use with patients."}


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


def main(demo: Path, tutorial: Path) -> None:
    both = Image.new("RGB", (2 * WIDTH + 3 * BORDER, HEIGHT + 2 * BORDER), "lightgrey")
    with TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary)
        replay(tutorial / "work", folder, "knee", ABOUT_KNEE)
        store = folder / "sites/aggregator/store"
        with (
            serve_page(store, folder / "certs/ca.crt", folder / "serve.log") as url,
            browser(folder / "profile") as tab,
        ):
            capture(tab, demo / "release/report.html", height=1400).save(DOCS / "report.png", optimize=True)
            for column, page in enumerate((store / "releases/knee/report.html", url)):
                both.paste(capture(tab, page), (BORDER + column * (WIDTH + BORDER), BORDER))
    both.save(DOCS / "pages.png", optimize=True)
    shutil.copyfile(demo / "report.png", DOCS / "demo.png")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*(Path(argument).resolve() for argument in sys.argv[1:]))
