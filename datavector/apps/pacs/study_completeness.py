"""Decide whether the received files are a whole study, as far as the listener can know.

Images are deleted once a study has been processed. `received/<study>.json` remembers their digests, so that
images that arrive later are not mistaken for the whole study.

`study` is a study's folder. Folders and files are named by the digest of their UID, so `file.stem` identifies an image.
"""

import json
import shutil
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from datavector.apps.pacs.study_content import StudyContent
from datavector.apps.pacs.study_spool import ResultLog, digest
from datavector.data import DicomInfo, find_non_diagnostic_files, find_scouts_and_screens, read_dicom_info
from datavector.errors import DataError, ReleaseError, UnreadableData
from datavector.labels import LABEL_SEPARATOR
from datavector.utils.fs import reject_newer_format, write_json
from datavector.utils.names import fold_case
from datavector.utils.paths import is_dir, is_file

FORMAT = "datavector-received/1"

Headers = Mapping[Path, DicomInfo]


def read_images(files: Iterable[Path]) -> Headers:
    """Read the headers of the files that a model can use, omitting reports, segmentations and the like.

    Raises:
        UnreadableData: a file cannot be read at the moment.
    """
    headers = dict[Path, DicomInfo]()
    for file in files:
        try:
            headers[file] = read_dicom_info(file)
        except UnreadableData as error:
            if error.is_transient:
                raise
    non_images = find_non_diagnostic_files(headers)
    return {file: header for file, header in headers.items() if header.frames and file not in non_images}


def primary_images(images: Headers, series: str) -> Headers:
    """The images that make up a study: those of the configured series, else all but localizers and screen captures."""
    if wanted := _description_digests(series):
        return {file: header for file, header in images.items() if _description_digest(header.description) in wanted}
    skipped = find_scouts_and_screens(images)
    return {file: header for file, header in images.items() if file not in skipped}


def request_digest(study: Path, images: Iterable[Path]) -> str:
    """The digest of a set of images, as `results.jsonl` has it."""
    return digest([study.name, *sorted(file.name for file in images)])


def _description_digest(description: str) -> str:
    """Return the digest of a SeriesDescription, which is stored in place of the text."""
    return digest([fold_case(description.strip())])


def _description_digests(series: str) -> set[str]:
    return {_description_digest(name) for name in series.split(LABEL_SEPARATOR) if name.strip()}


@dataclass
class Inventory:
    """The images of a study that the listener has already processed.

    Attributes:
        images: the digests of their SOPInstanceUIDs, by the digest of their SeriesDescription.
        requests: the `request_digest` values of results from DataVector 0.13, which kept no inventory.
        content: what the images showed, and whose they were; empty if an older release has processed them.
    """

    path: Path
    images: dict[str, list[str]] = field(default_factory=dict)
    requests: list[str] = field(default_factory=list)
    content: StudyContent = field(default_factory=StudyContent)

    @classmethod
    def read(cls, folder: Path, study: str) -> Inventory:
        path = folder / "received" / f"{study}.json"
        if not is_file(path):
            return cls(path)
        try:
            content = json.loads(path.read_bytes())
            reject_newer_format(path, content, FORMAT, ReleaseError)
            return cls(path, content["images"], content["requests"], StudyContent(**content.get("content", {})))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise DataError(f"{path} is damaged", remedy="remove it, then send the whole study again") from error

    def write(self) -> None:
        fields = {"images": self.images, "requests": self.requests, "content": asdict(self.content)}
        write_json(self.path, {"format": FORMAT, **fields})

    def instances(self, series: str) -> set[str]:
        """The known images: those of the configured series, or all."""
        wanted = _description_digests(series) or self.images.keys()
        return {instance for name in wanted for instance in self.images.get(name, ())}

    def add(self, images: Headers) -> None:
        instances = self.instances("")
        for file, header in images.items():
            if file.stem not in instances:
                self.images.setdefault(_description_digest(header.description), []).append(file.stem)

    def covers_requests(self, study: Path, images: Headers) -> bool:
        """Return whether all images that DataVector 0.13 classified for this study are among `images`.

        Only the digest of their whole set is known, so it is compared with that of the first n arrivals, for every n.
        """
        if not self.requests:
            return True
        ordered: Sequence[Path] = sorted(images, key=lambda file: (file.stat().st_mtime_ns, file.stat().st_ino))
        return any(request_digest(study, ordered[:count]) in self.requests for count in range(len(ordered), 0, -1))


def start_inventories(folder: Path, results: ResultLog) -> None:
    """Create `received/` if it is absent, with an inventory for each study in the results log.

    This upgrades a folder of DataVector 0.13, which kept only the log.
    """
    if is_dir(folder / "received"):
        return
    draft = folder / "received.new"
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir()
    requests = defaultdict[str, list[str]](list)
    for record in results.latest_records():
        requests[digest([record.study])].append(record.asked)
    for study, digests in requests.items():
        Inventory(draft / f"{study}.json", requests=digests).write()
    draft.rename(folder / "received")
