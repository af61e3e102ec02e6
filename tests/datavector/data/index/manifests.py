"""Writes a manifest with its files."""

from pathlib import Path


def create_manifest(folder: Path, text: str, *images: str, encoding: str = "utf-8") -> Path:
    for name in images:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    path = folder / "manifest.csv"
    folder.mkdir(exist_ok=True)
    path.write_bytes(text.encode(encoding))
    return path
