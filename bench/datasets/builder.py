"""Write a data set's folder. It gets its final name only when it is complete."""

import csv
import io
from collections.abc import Sequence
from pathlib import Path

from PIL import Image

from bench.datasets.dataset import MANIFEST, Dataset, Sample, decode
from bench.datasets.repository import Repository
from datavector.errors import DataVectorError, UsageError
from datavector.utils.console import format_count, print_line, progress
from datavector.utils.fs import atomic_write, locked, remove_temporary_files

CACHE = ".cache"
CREDITS = "CREDITS.md"
JPEG_QUALITY = 90


def build(dataset: Dataset, output: Path, mirror: str) -> None:
    """Build a set in its folder below `output`, or add the images that an earlier build lacks.

    Args:
        mirror: the URL or path of each repository, with the placeholders {owner} and {name}.
    """
    cache = output / CACHE
    cache.mkdir(parents=True, exist_ok=True)
    busy = DataVectorError(f"another process is building a set in {output}", remedy="wait until it has finished")
    with locked(cache / "lock", busy):
        repositories = [Repository(source, cache, mirror) for source in dataset.sources]
        for repository in repositories:
            repository.fetch_commit()
        manifests = dataset.select(*repositories)
        texts = {name: _format_manifest(samples) for name, samples in manifests.items()}
        texts[CREDITS] = _format_credits(dataset)

        destination = output / dataset.name
        folder = destination if destination.exists() else cache / f"{dataset.name}.partial"
        remove_temporary_files(cache / f"{dataset.name}.partial")
        _require_same_manifest(folder, texts[MANIFEST])
        for name, text in texts.items():
            with atomic_write(folder / name) as file:
                file.write(text.encode())
        for repository in repositories:
            samples = [sample for sample in manifests[MANIFEST] if sample.original.repository is repository]
            _write_missing_images(dataset, repository, samples, folder)
        folder.rename(destination)
    images = format_count(len(manifests[MANIFEST]), "image")
    print_line(f"{destination / MANIFEST}: {images}; their licence is in {CREDITS} beside it")


def _require_same_manifest(folder: Path, manifest: str) -> None:
    """Refuse a folder with other data, whose images would otherwise be taken for finished ones."""
    if not folder.exists() or not any(folder.iterdir()):
        return
    path = folder / MANIFEST
    if not path.is_file() or path.read_bytes() != manifest.encode():
        raise UsageError(
            f"{folder} holds other data than this command builds", remedy="move it away, or give another output folder"
        )


def _write_missing_images(dataset: Dataset, repository: Repository, samples: Sequence[Sample], folder: Path) -> None:
    missing = [sample for sample in samples if not (folder / sample.row["file"]).exists()]
    contents = repository.read_files([sample.original for sample in missing])
    with progress(f"{dataset.name}: images of {repository.source.name}") as update:
        for done, (sample, content) in enumerate(zip(missing, contents, strict=True), start=1):
            image = decode(sample.original, content, dataset.mode)
            image.thumbnail((dataset.longest_side,) * 2, Image.Resampling.LANCZOS, reducing_gap=None)
            encoded = io.BytesIO()
            image.save(encoded, "JPEG", quality=JPEG_QUALITY)
            with atomic_write(folder / sample.row["file"]) as file:
                file.write(encoded.getvalue())
            update(done, len(missing))


def _format_manifest(samples: Sequence[Sample]) -> str:
    text = io.StringIO()
    writer = csv.DictWriter(text, fieldnames=list(samples[0].row), lineterminator="\n")
    writer.writeheader()
    writer.writerows(sorted((sample.row for sample in samples), key=lambda row: row["file"]))
    return text.getvalue()


def _format_credits(dataset: Dataset) -> str:
    sources = "".join(f"- {source.url()}, commit {source.commit}\n" for source in dataset.sources)
    return (
        f"# {dataset.name}\n\n{dataset.credits}\n"
        f"The images were saved anew as JPEG of at most {dataset.longest_side} pixels a side. "
        f"`python -m bench.datasets` of DataVector built this folder from:\n\n{sources}"
    )
