"""How a consent check treats files that cannot be read. A read error alone does not exclude an image.

`KnownFiles` assumes that an unreadable file still holds the same image as before. But if the file is new or was
rewritten, its content is *unknown*. The check then compares the file's name with the roster (the list of images that
the agent works with). If the name matches an image, the file is a *stand-in* for that image. Otherwise the file is
*stray*.

Names are trusted only while there is no sign that a new export of the data has renumbered the files.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from pathlib import Path

from agent.consent.errors import ConsentUnknown
from agent.consent.roster import Roster
from agent.consent.samples import Matching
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


def without_doubtful_stand_ins(matching: Matching, files: KnownFiles, roster: Roster) -> Matching:
    """If any image is missing from the data, also exclude the images whose files were rewritten and are unreadable.

    Those images were matched by file name alone, and a new export may have renumbered the files. For example, A was in
    `1.dcm` and B in `2.dcm`. Now `2.dcm` is gone, and `1.dcm` is unreadable. B seems to be missing, but perhaps A lost
    consent and B moved into `1.dcm`. The agent cannot tell, so it excludes both A and B.

    Nothing more is excluded if the missing images' files are still on disk, unchanged.
    """
    newly_unknown = {path for path, version in files.unknown.items() if version not in roster.unknown_files}
    stand_ins = {position for position, _ in _once_read(matching, newly_unknown)}
    if stand_ins and not files.are_untouched({file for sample in matching.missing for file in sample.files}):
        return matching.without(stand_ins)
    return matching


def find_stray_files(matching: Matching, files: KnownFiles) -> set[Path]:
    """Return the unreadable files that are new or rewritten, and that match none of the images in use."""
    return files.unknown.keys() - {path for _, path in _once_read(matching, files.unknown.keys())}


def require_certain_exclusions(matching: Matching, stray_files: Set[Path], known_count: int) -> None:
    """Raise ConsentUnknown if the images that seem to be missing could all be inside unreadable files.

    The agent then cannot tell whether those images were excluded. `stray_files` are the unreadable files that match no
    known image. `known_count` of these files existed before the images went missing, so they cannot hold the images.
    """
    if matching.count_missing_files() <= len(stray_files) - known_count:
        count = format_count(len(stray_files), "file")
        raise _error(f"some images are missing, but may be in {count} that cannot be read", min(stray_files))


def _once_read(matching: Matching, paths: Set[Path]) -> Iterator[tuple[int, Path]]:
    """Yield the images that were readable earlier, and whose current file is one of `paths`.

    Each item is a pair: the index of the image's sample in `matching.samples`, and the file's path.
    """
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
