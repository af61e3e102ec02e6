"""What unreadable files mean for a check. An image is gone only if the agent has seen that it is.

`KnownFiles` takes an unreadable file for what it was, unless it is new or was written again. Such a file is *unknown*.
It stands in for the image that had its name, as long as nothing suggests that an export has renumbered the files.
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
    """Return an error if too many images have become unreadable. Decoding counts those that never were readable."""
    paths = [path for _, path in _once_read(matching, files.unreadable)]
    total = sum(len(sample.images) for sample in matching.samples)
    if len(paths) <= max_corrupt * total:
        return None
    problem = f"{len(paths)} of {total} images can no longer be read, more than {max_corrupt:.0%} (data.max_corrupt)"
    return _error(problem, paths[0])


def without_doubtful_stand_ins(matching: Matching, files: KnownFiles, roster: Roster) -> Matching:
    """If an image is missing, a newly unknown file may hold it, under the name of the real objector. Exclude both."""
    newly_unknown = {path for path, version in files.unknown.items() if version not in roster.unknown_files}
    stand_ins = {position for position, _ in _once_read(matching, newly_unknown)}
    if stand_ins and not files.are_untouched({file for sample in matching.missing for file in sample.files}):
        return matching.without(stand_ins)
    return matching


def find_stray_files(matching: Matching, files: KnownFiles) -> set[Path]:
    """Return the unknown files that stand in for no image."""
    return files.unknown.keys() - {path for _, path in _once_read(matching, files.unknown.keys())}


def require_certain_exclusions(matching: Matching, stray_files: Set[Path], known_count: int) -> None:
    """Raise ConsentUnknown if, beyond `known_count`, there are as many stray files as images are missing."""
    if matching.count_missing_files() <= len(stray_files) - known_count:
        count = format_count(len(stray_files), "file")
        raise _error(f"some images are missing, but may be in {count} that cannot be read", min(stray_files))


def _once_read(matching: Matching, paths: Set[Path]) -> Iterator[tuple[int, Path]]:
    """Yield the sample's position, and the path, for each image with known pixels that is matched to one of `paths`."""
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
