"""Writes a manifest with its files, and reads the records of a source."""

from collections.abc import Callable
from pathlib import Path

from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.loader import read_index


def create_manifest(folder: Path, text: str, *images: str, encoding: str = "utf-8") -> Path:
    for name in images:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    path = folder / "manifest.csv"
    folder.mkdir(exist_ok=True)
    path.write_bytes(text.encode(encoding))
    return path


def read_records(
    source: Path, options: ManifestOptions | None = None, add_note: Callable[[str], None] = lambda _: None
) -> list[ImageRecord]:
    return read_index(source, options or ManifestOptions(), add_note).records
