"""Notice that a study was corrected under its old UIDs: an image was overwritten, or it has another patient now.

Images are named as in the spool, by `file.stem`. Only digests are kept.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from threading import Lock
from uuid import uuid4

from datavector.apps.pacs.study_spool import digest
from datavector.data import DicomInfo, read_tags
from datavector.data.decode import digest_decoded_dicom
from datavector.errors import UnreadableData

_DECODING = Lock()  # one image at a time, because this is outside the server's memory budget


@dataclass
class StudyContent:
    """What a study's results rest on. The field names are stored keys.

    Attributes:
        headers: by image, the digest of its patient and its place in the study.
        pixels: the digest of each image that a model has seen. Decoding all of a large study would take minutes.
        revision: a random name that changes with each correction, even one that undoes another; "" before the first.
        is_outdated: a correction was noticed, and the PACS has not been told yet.
    """

    headers: dict[str, str] = field(default_factory=dict)
    pixels: dict[str, str] = field(default_factory=dict)
    revision: str = ""
    is_outdated: bool = False

    def update(self, images: Mapping[Path, DicomInfo]) -> None:
        """Start a new revision if a known image has changed. One that has become unreadable is no correction."""
        headers = {file.stem: _digest_header(file, header) for file, header in images.items()}
        pixels = _digest_pixels(file for file in images if file.stem in self.pixels)
        if _differ(self.headers, headers) or _differ(self.pixels, pixels):
            self.start_revision()
        self.headers |= headers
        self.pixels |= pixels

    def start_revision(self) -> None:
        self.revision = uuid4().hex
        self.is_outdated = True

    def watch(self, files: Iterable[Path]) -> None:
        """Compare the pixels of these images from now on."""
        self.pixels |= _digest_pixels({file for file in files if file.stem not in self.pixels})


def _differ(known: Mapping[str, str], received: Mapping[str, str]) -> bool:
    return any(known[image] != received[image] for image in known.keys() & received.keys())


def _digest_header(file: Path, header: DicomInfo) -> str:
    # The UID is a salt: the spool has only its digest. A name counts only without an ID, as spellings get corrected.
    keywords = ["SOPInstanceUID", "IssuerOfPatientID" if header.patient else "PatientName"]
    dataset = read_tags(file, keywords)
    texts = [str(dataset.get(keyword) or "") for keyword in keywords]
    positions = [f"{plane.position:.2f}" for plane in header.planes if plane]
    return digest([*texts, header.patient, header.kind, header.series, *positions])


def _digest_pixels(files: Iterable[Path]) -> dict[str, str]:
    """Hash the images that can be decoded. Raise UnreadableData if one cannot be read at the moment."""
    digests = {}
    for file in files:
        try:
            with _DECODING:
                digests[file.stem] = digest_decoded_dicom(file)
        except UnreadableData as error:
            if error.is_transient:
                raise
    return digests
