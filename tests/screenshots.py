"""Retake the pictures in docs/ from the demo: `python -m tests.screenshots demo-out DATA/skin-sites-224`."""

from __future__ import annotations

import io
import re
import subprocess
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
PREDICTION_WIDTH = 600
LESION = "images/test/melanoma/east-00033.jpg"  # the one that the README classifies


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


def capture_prediction(tab: Browser, url: str, image: Path) -> Image.Image:
    """Upload an image, and capture the result down to its heat map's explanation."""
    tab.open(f"{url}/classify", width=PREDICTION_WIDTH, height=2 * HEIGHT)
    tab.choose_file("[name=image]", image)
    tab.events.clear()
    tab.evaluate("document.querySelector('form button').click()")
    tab.wait_for("Page.loadEventFired")
    top = tab.evaluate("scrollY + document.querySelector('#result').getBoundingClientRect().top")
    bottom = tab.evaluate("scrollY + document.querySelector('.shown + p').getBoundingClientRect().bottom")
    return Image.open(io.BytesIO(tab.screenshot())).crop((0, top, PREDICTION_WIDTH, bottom))


def side_by_side(left: Image.Image, right: Image.Image) -> Image.Image:
    both = Image.new("RGB", (left.width + right.width, max(left.height, right.height)), "white")
    both.paste(left)
    both.paste(right, (left.width, (both.height - right.height) // 2))
    return both


def main(demo: Path, skin_data: Path) -> None:
    with TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary)
        with (
            serve_page(demo / "sites/aggregator/store", demo / "certs/ca.crt", folder / "serve.log") as url,
            browser(folder / "profile") as tab,
        ):
            capture(tab, demo / "release/report.html", height=1790).save(DOCS / "report.png", optimize=True)
            capture(tab, url).save(DOCS / "coordinator.png", optimize=True)
            prediction = capture_prediction(tab, url, demo / LESION)
        chart = folder / "chart.png"
        subprocess.run([sys.executable, "-m", "bench.recorded", skin_data, "--chart", chart], check=True)
        side_by_side(Image.open(chart), prediction).save(DOCS / "overview.png", optimize=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]))
