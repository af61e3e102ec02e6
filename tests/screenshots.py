"""Retake the pictures in docs/ from a demo that has just ended: `python -m tests.screenshots demo-out`."""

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

DOCS = ROOT / "docs"
WIDTH = 860
HEIGHT = 900
BORDER = 8


@contextmanager
def serve_page(demo: Path, log: Path) -> Iterator[str]:
    """Serve the coordinator's page, and yield its URL."""
    options = ("--ca", demo / "certs/ca.crt", "--web", "--listen", "127.0.0.1:0")
    server = Process(["serve", demo / "sites/aggregator/store", *options], log)
    try:
        yield until(lambda: re.search(r"http://127\.0\.0\.1:\d+", server.output), "an address", process=server)[0]
    finally:
        server.terminate()


def capture(tab: Browser, page: Path | str, height: int = HEIGHT) -> Image.Image:
    tab.open(page, width=WIDTH, height=height)
    return Image.open(io.BytesIO(tab.screenshot())).convert("RGB").crop((0, 0, WIDTH, height))


def main(demo: Path) -> None:
    shutil.copyfile(demo / "report.png", DOCS / "demo.png")
    report = demo / "release/report.html"
    both = Image.new("RGB", (2 * WIDTH + 3 * BORDER, HEIGHT + 2 * BORDER), "lightgrey")
    with (
        TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        serve_page(demo, Path(folder, "serve.log")) as url,
        browser(Path(folder, "profile")) as tab,
    ):
        capture(tab, report, height=1400).save(DOCS / "report.png", optimize=True)
        for column, page in enumerate((report, url)):
            both.paste(capture(tab, page), (BORDER + column * (WIDTH + BORDER), BORDER))
    both.save(DOCS / "pages.png", optimize=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
