"""Count the image files that no row of a manifest names. Only `check` does so, because it walks the whole tree."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from datavector.data.checks.remark_type import Remark
from datavector.data.index.dicom_headers import list_usable_images, read_headers
from datavector.data.index.image_folder import list_candidate_files
from datavector.data.index.loader import is_image_folder, manifest_path
from datavector.data.index.locate_files import FileLocator, target_files
from datavector.data.index.manifest import find_manifest_sheet
from datavector.data.records import ImageRecord, ManifestOptions
from datavector.errors import UnreadableData
from datavector.utils.console import format_count


def check_unlisted_images(source: Path, options: ManifestOptions, records: Sequence[ImageRecord]) -> Iterator[Remark]:
    """Yield a note if there are such files. A row names its files even if a setting leaves it out."""
    if is_image_folder(source):
        return
    path = manifest_path(source)
    sheet = find_manifest_sheet(path, options, lambda _: None)
    column = sheet.columns["file"]
    if not column:  # `study_lookup` has counted them
        return
    root = options.root or path.parent
    locator = FileLocator(root, options.classes)
    locator.locate(
        [row[column] for _, row in sheet.rows.accepted], is_relocated=bool(options.root)
    )  # learns the layout
    try:
        files = list_candidate_files(_image_folder(root, records), options.classes)
        named = target_files(locator.locate_refusals([row[column] for _, row in sheet.rows.all], files))
        unlisted = {*files} - named
        count = len(list_usable_images(unlisted, read_headers(unlisted), options.classes))
    except OSError, UnreadableData:
        yield Remark("note", "unlisted", "Images without a row are not counted, as some other files cannot be read.")
        return
    if count:
        yield Remark("note", "unlisted", f"{format_count(count, 'image file')} left out, which no row names.")


def _image_folder(root: Path, records: Sequence[ImageRecord]) -> Path:
    """Return `root`, or the images' common folder if the manifest lies elsewhere."""
    folders = {os.path.normpath(record.path.parent.absolute()) for record in records}
    common = Path(os.path.commonpath(folders))
    is_elsewhere = not common.is_relative_to(os.path.normpath(root.absolute()))
    return common if is_elsewhere and common != common.parent else root
