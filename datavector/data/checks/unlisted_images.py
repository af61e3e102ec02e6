"""Count the image files that no row of a manifest names. Only `check` does so, because it walks the whole tree."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from datavector.data.checks.remark_type import Remark
from datavector.data.dataset import ImageDataset
from datavector.data.index.dicom_headers import list_usable_images, read_headers
from datavector.data.index.image_folder import list_candidate_files
from datavector.data.records import ImageRecord
from datavector.errors import UnreadableData
from datavector.utils.console import format_count


def check_unlisted_images(dataset: ImageDataset) -> Iterator[Remark]:
    """Yield a note if there are such files. A row names its files even if a setting leaves it out."""
    if not dataset.root:  # the index has walked the tree itself
        return
    named = {os.path.realpath(row.record.path) for row in dataset.rows if row.has_image}
    try:
        files = list_candidate_files(_image_folder(dataset.root, dataset.records), dataset.classes)
        images = list_usable_images(files, read_headers(files), dataset.classes)
        count = sum(os.path.realpath(file) not in named for file in images)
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
