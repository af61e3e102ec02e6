"""How a consent check treats files that cannot be read. A read error alone does not exclude an image.

`KnownFiles` assumes that an unreadable file still holds the image that it held before. It cannot assume that of a file
which is new or was rewritten, and calls such a file *unknown*. An unknown file is a *stand-in* if the check matches it
by name to an image on the roster, and *stray* if it matches no image. Matching by name is allowed only while nothing
suggests that an export has renumbered the files.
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
    """Return an error if more than the fraction `max_corrupt` of the roster's images have become unreadable.

    Images that were never readable do not count here. They are counted later, when the images are decoded.
    """
    paths = [path for _, path in _once_read(matching, files.unreadable)]
    total = sum(len(sample.images) for sample in matching.samples)
    if len(paths) <= max_corrupt * total:
        return None
    problem = f"{len(paths)} of {total} images can no longer be read, more than {max_corrupt:.0%} (data.max_corrupt)"
    return _error(problem, paths[0])


def without_doubtful_stand_ins(matching: Matching, files: KnownFiles, roster: Roster) -> Matching:
    """If an image is missing, also exclude the images that were matched only by name to newly unreadable files.

    An export may have renumbered the files. The unreadable file may then hold the image that seems to be missing, while
    the image that used to have its name is the one that lost consent. The agent cannot tell, so it excludes both. That
    is unnecessary if the missing images' files are still on disk, unchanged.
    """
    newly_unknown = {path for path, version in files.unknown.items() if version not in roster.unknown_files}
    stand_ins = {position for position, _ in _once_read(matching, newly_unknown)}
    if stand_ins and not files.are_untouched({file for sample in matching.missing for file in sample.files}):
        return matching.without(stand_ins)
    return matching


def find_stray_files(matching: Matching, files: KnownFiles) -> set[Path]:
    """Return the unreadable files of unknown content that were not matched to any image on the roster."""
    return files.unknown.keys() - {path for _, path in _once_read(matching, files.unknown.keys())}


def require_certain_exclusions(matching: Matching, stray_files: Set[Path], known_count: int) -> None:
    """Raise ConsentUnknown if all missing images could be inside unreadable files, and so may not be excluded.

    `stray_files` are the unreadable files that match no image. `known_count` of them were there before the images went
    missing, and so cannot hold them.
    """
    if matching.count_missing_files() <= len(stray_files) - known_count:
        count = format_count(len(stray_files), "file")
        raise _error(f"some images are missing, but may be in {count} that cannot be read", min(stray_files))


def _once_read(matching: Matching, paths: Set[Path]) -> Iterator[tuple[int, Path]]:
    """Yield the roster's images that were readable earlier, and are now matched to one of the files in `paths`.

    Each item is the position of the image's sample on the roster, and the file's path.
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
