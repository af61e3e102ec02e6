"""Exclude the copies of an objector's images: those with the same stored pixels, under any name or patient ID.

`loader` calls this last, when cases have their images, so that no other files are read than those that are in use.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from dataclasses import replace
from pathlib import Path

from datavector.data.index.multilabel import AddNote
from datavector.data.index.refusals import Refusals
from datavector.data.input_errors import WarningNote, format_rows
from datavector.data.records import ImageRecord, ImageRef, ManifestOptions
from datavector.errors import DataError
from datavector.utils.console import format_count


class CopyWarning(WarningNote):
    """Objections have excluded these `images` as copies of the objectors' own. Each has one of the `records`."""

    images: Set[ImageRef]
    records: Sequence[ImageRecord]


def exclude_copies(
    path: Path, records: Sequence[ImageRecord], refusals: Refusals, options: ManifestOptions, add_note: AddNote
) -> list[ImageRecord]:
    """Return the records without the copies. Their owners' other images stay, also within a case.

    Raises:
        DataError: nothing is left.
    """
    copies = _find_copies(records, refusals.objectors.files, options)
    if not copies:
        return [*records]
    kept = []
    for record in records:
        if images := [image for image in record.image_refs if image not in copies]:
            (file, frame), *others = images
            kept.append(replace(record, path=file, frame=frame, extra_images=tuple(others)))
    pairs = sorted({(refusals.listing_rows[file], objection) for (file, _), objection in copies.items()})
    rows = format_rows([f"row {row} (objection in row {objection})" for row, objection in pairs])
    problem = f"{format_count(len(copies), 'image has', 'images have')} the same pixels as an objector's: {rows}"
    if not kept:
        raise DataError(f"{path}: {problem}", remedy="give those rows the objector's ID, or remove them")
    warning = CopyWarning(
        f"{problem}. Such copies are excluded, but not their owners' other images. If that is one person, give both "
        "one ID. Remove the copies before you delete the objector's rows or files."
    )
    warning.images = copies.keys()
    warning.records = [
        replace(record, path=file, frame=frame, extra_images=())
        for record in records
        for file, frame in record.image_refs
        if (file, frame) in copies
    ]
    add_note(warning)
    return kept


def _find_copies(
    records: Sequence[ImageRecord], refused: Mapping[Path, int], options: ManifestOptions
) -> Mapping[ImageRef, int]:
    """Return each copy with the row of the objection that excludes it."""
    from datavector.data.image_identity import MAX_EXPORTS, KnownFiles  # predictions do without its pydantic

    if not refused:
        return {}
    pixels = (options.digest_files or KnownFiles().digest_files)(records, refused.keys())
    objections = defaultdict[str, set[int]](set)
    for file in refused.keys() & pixels.keys():
        objections[pixels[file]].add(refused[file])
    owners = defaultdict[str, set[object]](set)
    candidates = []
    for record in records:
        for file, frame in record.image_refs:
            is_other_frame = frame and file in refused  # an objection without a patient ID may name just one frame
            if pixels.get(file) in objections and not is_other_frame:
                owners[pixels[file]].add(record.group or record.study or file)
                candidates.append((file, frame))
    blanks = {digest for digest in owners if len(owners[digest]) + len(objections[digest]) > MAX_EXPORTS}
    return {(file, frame): min(objections[pixels[file]]) for file, frame in candidates if pixels[file] not in blanks}
