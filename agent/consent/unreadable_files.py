"""Decides whether the agent keeps using an image whose file cannot be read during a consent check.

A read error alone does not exclude an image. If the file is unchanged, the agent assumes that it holds the same image
as before. If the file is new or was rewritten, only its name can identify it:

- A *stand-in* has the file name of an image in use, and is assumed to hold that image. If the hospital seems to have
  renumbered its files, the name proves nothing, and the image counts as missing.
- Any other such file is a *stray*. If the strays could hold all missing images, the check raises ConsentUnknown.
"""

from collections.abc import Iterator, Set
from pathlib import Path

from agent.catalogue.samples import Matching
from agent.catalogue.tables import Catalogue
from agent.consent.errors import ConsentUnknown
from datavector.data.image_identity import KnownFiles
from datavector.errors import DataErrorCode
from datavector.utils.console import format_count
from datavector.utils.names import display_name


def find_read_error(matching: Matching, files: KnownFiles, max_corrupt: float) -> ConsentUnknown | None:
    """Return an error if more than the fraction `max_corrupt` of the images in use have become unreadable.

    Images that were never readable do not count here. They are counted later, when the images are decoded.
    """
    paths = [path for _, path in _once_read(matching, files.unreadable)]
    total = sum(len(sample.images) for sample in matching.samples)
    if len(paths) <= max_corrupt * total:
        return None
    problem = f"{len(paths)} of {total} images can no longer be read, more than {max_corrupt:.0%} (data.max_corrupt)"
    return _error(problem, paths[0])


def without_doubtful_stand_ins(matching: Matching, files: KnownFiles, catalogue: Catalogue) -> Matching:
    """Return `matching`, with an image marked as missing if its file is unreadable and may now hold another image.

    `matching` pairs the images in use with the hospital's current files. For an unreadable, rewritten file it relies on
    the name, which is doubtful if other images are missing: the hospital may have renumbered its files.

    For example, image A was in `1.dcm` and B in `2.dcm`. Now `2.dcm` is gone, and `1.dcm` is rewritten and unreadable.
    Perhaps B was removed. Or perhaps A was removed, and B was renumbered to `1.dcm`. So A counts as missing too.

    `matching` is returned unchanged if no image is missing, or if the missing images' files are still intact on disk.
    """
    known_damage = catalogue.roster.unknown_files
    newly_unknown = {path for path, version in files.unknown.items() if catalogue.digest(version) not in known_damage}
    stand_ins = {position for position, _ in _once_read(matching, newly_unknown)}
    missing_files = {file for sample in matching.missing for file in sample.files}
    if stand_ins and missing_files and missing_files.difference(map(catalogue.digest, files.untouched_files())):
        return matching.without(stand_ins)
    return matching


def find_stray_files(matching: Matching, files: KnownFiles) -> set[Path]:
    """Return the unreadable files that are new or rewritten, and that match none of the images in use."""
    return files.unknown.keys() - {path for _, path in _once_read(matching, files.unknown.keys())}


def require_certain_exclusions(matching: Matching, stray_files: Set[Path], known_count: int) -> None:
    """Raise ConsentUnknown if the missing images might just have been moved into files that cannot be read.

    Args:
        stray_files: the unreadable files that match no image in use.
        known_count: how many of `stray_files` existed before the images went missing, and so cannot hold them.
    """
    if matching.count_missing_files() <= len(stray_files) - known_count:
        count = format_count(len(stray_files), "file")
        raise _error(f"some images are missing, but may be in {count} that cannot be read", min(stray_files))


def _once_read(matching: Matching, paths: Set[Path]) -> Iterator[tuple[int, Path]]:
    """Yield (index in `matching.samples`, path) for each image in `paths` that the agent was once able to read."""
    for position, listing in enumerate(matching.listings) if paths else ():
        if listing:
            matched = [path for path, _ in listing.record.image_refs if path in paths]
            sample = matching.samples[position]
            never_read = len(sample.images) - len(sample.pixels)
            yield from ((position, path) for path in matched[never_read:])


def _error(problem: str, example: Path) -> ConsentUnknown:
    return ConsentUnknown(
        f"{problem}, such as {display_name(example)}",
        remedy="check that their drive is mounted and readable, or repair or remove them",
        code=DataErrorCode.READ_FAILED,
    )
