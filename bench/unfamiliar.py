"""Measures which pictures a model takes to be unlike the aggregation site's images, and what it costs to say so.

    python -m bench.unfamiliar ../shared/data --known skin --base BASE --weights STORE/versions/NAME/weights.safetensors

BASE is a base model that labelled images have taught; without `--weights` its own network is measured. `--known` says
what the site's images show. Pictures of the same kind from other hospitals should be taken, and all others be noticed:
real and drawn ones, areas of one colour, noise, text, and any in the folder `--photographs`.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
import onnx
from numpy.typing import NDArray
from PIL import Image, ImageDraw

from bench import findings
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModel
from datavector.artifacts.reference_images import load_reference
from datavector.data import ManifestOptions
from datavector.data.index.manifest import read_manifest
from datavector.data.io.resize import to_network_input
from datavector.demo.images.lesions import LABELS, draw_lesion, photograph
from datavector.demo.images.synthetic import hospital_look
from datavector.demo.sources import by_column
from datavector.release import OOD_OUTPUT_DECLARATION, OOD_SCORE
from datavector.release.onnx_graph import add_ood_score, embed, extract_features, feature_tensor_name, fill_graph
from datavector.release.onnx_session import open_model
from datavector.release.ood import THRESHOLD_STDS, OodDetector

KINDS = ("skin", "brain", "lesions drawn", "films drawn")
LIMITS = (2.0, 2.5, THRESHOLD_STDS, 3.5, 4.0)  # as FAR
SIZE = 160  # pixels of drawn pictures
COLOURS = ("white", "black", "grey", "tan", "sienna", "red", "navy")
REPEATS = 15  # of the measured time

Pictures = Sequence[Image.Image]


def gather(data: Path, photographs: Path | None, most: int) -> dict[str, Pictures]:
    """Pictures by what they show. The names of those that differ by hospital begin with one of KINDS."""
    found: dict[str, Pictures] = {}
    for kind, folder, column in (("skin", "skin-sites", "hospital"), ("brain", "brain-mri", "")):
        places = by_column(read_manifest(data / folder / "manifest.csv", ManifestOptions()), column)
        for place, records in places.items():
            able = [record.path for record in records if record.split == "test"]
            order = np.random.default_rng(0).permutation(len(able))[:most]
            found[f"{kind} {place}".strip()] = _read(able[index] for index in order)
    random = np.random.default_rng(0)
    for place in range(1, 5):  # a demo with three hospitals has the third one's look at its site
        look = hospital_look(0, place)
        lesions = [draw_lesion(LABELS[index % len(LABELS)], look, random, SIZE) for index in range(most // 4)]
        found[f"lesions drawn {place}"] = [photograph(lesion, look, random) for lesion in lesions]
    looks = [np.random.default_rng([index % 4, 5]) for index in range(most // 2)]
    there = random.random((len(looks), len(findings.FINDINGS))) < findings.SHARE
    found["films drawn"] = [
        findings.draw(each.astype(int).tolist(), random, look) for each, look in zip(there, looks, strict=True)
    ]
    found["areas"] = [Image.new("RGB", (SIZE, SIZE), colour) for colour in COLOURS]
    grains = [random.integers(0, 256, (cells, cells, 3), np.uint8) for cells in (SIZE, 40, 10)]
    found["noise"] = [Image.fromarray(grain).resize((SIZE, SIZE)) for grain in grains]
    found["text"] = [_write(*colours) for colours in (("white", "black"), ("black", "white"), ("navy", "yellow"))]
    if photographs:
        found["photographs"] = _read(path for path in sorted(photographs.rglob("*")) if path.is_file())
    return found


def _read(paths: Iterable[Path]) -> Pictures:
    return [Image.open(path).convert("RGB") for path in paths]


def _write(paper: str, ink: str) -> Image.Image:
    page = Image.new("RGB", (SIZE, SIZE), paper)
    ImageDraw.Draw(page).multiline_text((6, 6), "Name, date of birth\nand ward of nobody\n" * 5, fill=ink)
    return page


class Bench:
    """A network with the distance and without it."""

    def __init__(self, base: BaseModel, weights: Path) -> None:
        reference = load_reference(base)
        assert reference, "no labelled images taught this base model"
        self.input, self.site_images = base.input, len(reference.labels)
        model = fill_graph(base, weights)
        plain = model.SerializeToString()
        features = extract_features(base, weights, embed(base, reference.images))
        familiar, *others = (OodDetector.fit(features, far) for far in (THRESHOLD_STDS, *LIMITS))
        assert familiar, "there are too few images"
        self.limits = [np.sqrt(familiar.scale / each.scale) for each in others if each]
        add_ood_score(model, feature_tensor_name(model, base), familiar)
        onnx.checker.check_model(model)
        whole = model.SerializeToString()
        self.plain, self.whole = open_model(plain), open_model(whole + OOD_OUTPUT_DECLARATION)
        self.added, self.share = len(whole) - len(plain), len(whole) / len(plain) - 1

    def distances(self, pictures: Pictures) -> NDArray[np.float32]:
        """In units of the limit FAR. The others of LIMITS are `self.limits`."""
        found = [self.whole.run([OOD_SCORE], {"images": self._seen([each])})[0][0, 0] for each in pictures]
        return np.array(found, dtype=np.float32)

    def ratio(self, picture: Image.Image) -> float:
        """The time of an answer with the distance, divided by that without it. The two are asked in turn."""
        seen, times = {"images": self._seen([picture])}, np.empty((REPEATS, 2))
        for repeat in times:
            for place, session in enumerate((self.plain, self.whole)):
                started = time.process_time()
                session.run(None, seen)
                repeat[place] = time.process_time() - started
        plain, whole = np.median(times, axis=0)
        return float(whole / plain)

    def _seen(self, pictures: Pictures) -> NDArray[np.uint8]:
        return np.stack([to_network_input(picture, self.input).transpose(1, 2, 0) for picture in pictures])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="with the folders brain-mri and skin-sites")
    parser.add_argument("--known", choices=KINDS, required=True)
    parser.add_argument("--base", type=Path, required=True)
    parser.add_argument("--weights", type=Path)
    parser.add_argument("--photographs", type=Path)
    parser.add_argument("--most", type=int, default=80, help="pictures of each kind and place")
    chosen = parser.parse_args()
    bench = Bench(BaseModel.load(chosen.base), chosen.weights or chosen.base / BASE_WEIGHTS_FILE)
    print(f"{bench.site_images} images at the site; share taken to be unlike them, by limit")
    print(f"{'':<26}{'pictures':>9}" + "".join(f"{limit:>7}" for limit in LIMITS), flush=True)
    every = gather(chosen.data, chosen.photographs, chosen.most)
    for name, pictures in every.items():
        far = bench.distances(pictures)
        mark = "known: " if name.startswith(chosen.known) else ""
        print(f"{mark + name:<26}{len(far):>9}" + "".join(f"{np.mean(far >= limit):>7.0%}" for limit in bench.limits))
    print(f"time of an answer: x {bench.ratio(every['areas'][0]):.3f}; {bench.added:,} bytes, {bench.share:.2%} more")


if __name__ == "__main__":
    main()
