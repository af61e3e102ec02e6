"""Read DICOM files: their pixels, and hashed identifiers of their patient, study and series.

pydicom (extra `dicom`) is imported lazily. Identifying header text never appears in a message or log. Section numbers
such as C.11.1 refer to https://dicom.nema.org/medical/dicom/current/output/html/part03.html.
"""

import hashlib
import logging
import operator
import re
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from dataclasses import dataclass, field
from functools import cache, cached_property
from io import BytesIO
from math import isfinite, prod
from pathlib import Path
from sys import intern
from typing import Any, BinaryIO, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.safetensors_io import FloatArray
from datavector.data.input_errors import REQUEST_MEASURED_MODEL, check_frame_number, file_error, raise_file_problems
from datavector.data.io.deflated import DEFLATED_UID, InflatingReader, as_uncompressed
from datavector.data.io.dicom_lut import LookupTable, parse_lookup_table
from datavector.data.io.jpeg import require_whole_jpeg
from datavector.data.io.nifti import MAX_COMPRESSED_VOLUME_BYTES
from datavector.data.io.orientation import Turn
from datavector.data.io.resize import BILINEAR, apply_window, fill_non_finite, size_for_square_pixels
from datavector.data.patient_identity import PLACEHOLDER_PATIENT_ID, hash_identifier, id_keys
from datavector.errors import DataErrorCode, UnreadableData
from datavector.utils.extras import install_remedy
from datavector.utils.names import normalize_patient_id

DICOMDIR_UID = b"1.2.840.10008.1.3.10"  # UID in the header of a DICOMDIR, which lists other files
LOSSY_JPEG_UIDS = ("1.2.840.10008.1.2.4.50", "1.2.840.10008.1.2.4.51")  # the transfer syntaxes baseline and extended
# `read_dicom_info` slices this list by position, so its order matters.
INFO_TAGS = [
    "PatientID", "StudyInstanceUID", "SeriesInstanceUID", "AccessionNumber", "NumberOfFrames", "Rows", "Columns",
    "SOPClassUID", "Modality", "ImageType", "SeriesDescription", "InstanceNumber", "PatientBirthDate", "PatientSex",
    "StudyDate", "Manufacturer", "ImageLaterality", "Laterality", "SeriesNumber", "SpecificCharacterSet",
]  # fmt: skip
PLANE_TAGS = ("ImagePositionPatient", "ImageOrientationPatient")
# The functional groups of an enhanced file that have a frame's rescale, window and spacing, and those with its plane.
RENDERING_GROUPS = ("PixelValueTransformationSequence", "FrameVOILUTSequence", "PixelMeasuresSequence")
PLANE_GROUPS = ("PlanePositionSequence", "PlaneOrientationSequence")
PIXEL_TAGS = ("PixelData", "FloatPixelData", "DoubleFloatPixelData")
# Values of `DicomInfo.kind`: the types of non-diagnostic objects.
SCOUT_KIND = "scout"  # a localizer: a quick overview image for planning a scan
SCREEN_KIND = "dose or summary screen"  # a screenshot of the scanner's console
CAPTURE_KIND = "secondary capture"  # an image converted to DICOM from another source
RAW_IMAGE_KIND = "raw detector image"  # SOP classes named "... For Processing"; usually with inverted grey levels
# Images of these kinds are used only if their study has no ordinary images.
AUXILIARY_KINDS = frozenset({SCOUT_KIND, SCREEN_KIND, CAPTURE_KIND, RAW_IMAGE_KIND})
KIND_BY_KEYWORD = {  # non-diagnostic objects, by modality, a word of the SOP class name, or image type
    "SR": "structured report", "KO": "structured report", "PR": "presentation state", "State": "presentation state",
    "DOC": "document", "Encapsulated": "document", "SEG": "mask", "Segmentation": "mask",
    "RTSTRUCT": "radiotherapy object", "RTPLAN": "radiotherapy object", "RTDOSE": "radiotherapy object",
    "RTRECORD": "radiotherapy object", "LOCALIZER": SCOUT_KIND, "REF_SURVIEW": SCOUT_KIND, "DOSE_INFO": SCREEN_KIND,
    "PATIENT_INFO": SCREEN_KIND, "RESULTS": SCREEN_KIND, "SCREEN SAVE": SCREEN_KIND, "Secondary": CAPTURE_KIND,
    "Processing": RAW_IMAGE_KIND,
}  # fmt: skip
# Modalities whose images are not slices of a volume: X-ray, mammography, ultrasound, photography, microscopy.
PROJECTION_MODALITIES = ("CR", "DX", "MG", "US", "XA", "RF", "XC", "ES", "SM", "OP", "IO", "PX")
NON_IMAGE_KIND = "waveform or other object"
DATAVECTOR_MANUFACTURER = "DataVector"  # the Manufacturer of the objects that `datavector.apps.pacs` adds to studies
PREDICTION_KIND = "model prediction"
PALETTE = "PALETTE COLOR"
PALETTE_TAGS = [first + colour for first in (0x00281101, 0x00281201, 0x00281221) for colour in range(3)]
SIGNATURE_BYTES = 512
HEADER_PREFIX_BYTES = 1 << 16  # nearly all headers fit into this
MAX_BINARY_ATTRIBUTE_BYTES = 64  # longer values are vendors' scanner settings, useless for telling images apart
ESCAPE = b"\x1b"  # switches to another character set, whose bytes may look like ASCII
ENCAPSULATED_ITEM_TAG = b"\xfe\xff\x00\xe0"  # compressed pixel data starts with it
EXPLICIT_PIXEL_VR = re.compile(rb"(O[BWFD]|UN)\0\0")  # follows the tag, where implicit VR has the length


@dataclass(frozen=True)
class OpenDicom:
    """A file's header, the open file from which its frames are read, and the offset of the pixel data's tag."""

    header: Any
    file: BinaryIO
    pixels_offset: int

    @cached_property
    def dataset(self) -> Any:
        """The whole file, with its pixel data."""
        self.file.seek(0)
        return _pydicom().dcmread(self.file, force=True)


class Plane(NamedTuple):
    """The position and orientation of an image in patient coordinates (C.7.6.2.1.1).

    Attributes:
        normal: the plane's normal vector, rounded to two decimals.
        position: the offset along the normal, in mm.
        origin: the centre of the first pixel, in mm.
    """

    normal: tuple[float, ...]
    position: float
    origin: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class DicomInfo:
    """The header fields that indexing needs. Identifiers are hashed, and missing text fields are "".

    The hashes are unsalted, so they are not anonymous: a short ID or a birth date can be found by trying all values.

    Attributes:
        patient: hash of the PatientID; "" for a placeholder such as ANONYMOUS.
        study: hash of the StudyInstanceUID.
        series: hash of the SeriesInstanceUID.
        accession: hash of the AccessionNumber.
        frames: the number of frames; 0 for reports, plans and other non-image objects.
        size: the width and height of a frame.
        kind: the type of a non-diagnostic object, such as "scout"; "" for an ordinary image.
        birth_sex_hash: hash of the birth date and sex; "" if either is missing.
        description: the SeriesDescription, which must not leave the hospital.
        instance_number: the InstanceNumber.
        normalized_patient: hash of the normalized PatientID, which is equal for spellings such as 0012 and 12.
        patient_keys: the `id_keys` of the PatientID.
        modality: such as CT.
        normal: the normal of the image plane; () if the header has no geometry.
        position: the offset along the normal, in mm.
        date: the StudyDate, such as 20260131.
        planes: the plane of each frame, or None for a frame without one; () for a non-image object, and for a
            multi-frame file without per-frame geometry.
        merged_uid: not a UID, but the level ("study" or "series") at which each slice had a separate UID that
            `datavector.data.index.dicom_headers.merge_split_series` replaced by a shared one; else "".
        side: the ImageLaterality, or else the series' Laterality: L, R, B (both) or U (unpaired).
        series_number: the SeriesNumber.
        image_type: the values of ImageType in capitals, joined by backslashes.
    """

    patient: str
    study: str
    series: str
    accession: str
    frames: int
    size: tuple[int, int]
    kind: str = ""
    birth_sex_hash: str = ""
    description: str = field(default="", repr=False)
    instance_number: str = ""
    normalized_patient: str = ""
    patient_keys: tuple[str, ...] = ()
    modality: str = ""
    normal: tuple[float, ...] = ()
    position: float = 0
    date: str = ""
    planes: tuple[Plane | None, ...] = ()
    merged_uid: str = ""
    side: str = ""
    series_number: str = ""
    image_type: str = ""

    @property
    def frame_order(self) -> tuple[int, ...]:
        """The frame numbers, starting at 1, sorted by position; () unless there are several frames, all parallel."""
        planes = [plane for plane in self.planes if plane]
        if len(planes) < max(2, len(self.planes)) or len({plane.normal for plane in planes}) > 1:
            return ()
        return tuple(index + 1 for index in sorted(range(len(planes)), key=lambda index: planes[index].position))

    def plane(self, frame: int) -> Plane | None:
        """Return the plane of a frame. Frames start at 1; 0 means the only frame."""
        index = max(frame, 1) - 1
        return self.planes[index] if index < len(self.planes) else None

    @property
    def ct_image_type(self) -> str:
        """The third value of a CT's ImageType, such as AXIAL, VOLUME or LOCALIZER; "" if there is none.

        Only for CT must this value tell a slice from a localizer. So it overrules a description like "Skeletal Survey".
        """
        return _ct_image_type(self.modality, self.image_type)


def is_dicom(path: Path) -> bool:
    """Return whether a file's content is DICOM. Raise OSError if it cannot be read, which is not the same as False."""
    with path.open("rb") as file:
        return has_signature(file.read(SIGNATURE_BYTES))


def has_signature(prefix: bytes) -> bool:
    """Return whether a file's first SIGNATURE_BYTES are DICOM. A DICOMDIR does not count, because it has no images."""
    return (prefix[128:132] == b"DICM" or _starts_without_preamble(prefix)) and DICOMDIR_UID not in prefix


def _starts_without_preamble(prefix: bytes) -> bool:
    """Return whether the bytes look like DICOM that lacks the 128-byte preamble and the "DICM" prefix.

    Such a file starts with one of the first tags (below 0x100) of group 0002 or 0008. Next comes a small length, or a
    VR of two capital letters.
    """
    group, element, length = (int.from_bytes(prefix[start:end], "little") for start, end in ((0, 2), (2, 4), (4, 8)))
    return group in (2, 8) and element < 0x100 and (length < 0x100 or (prefix[4:6].isalpha() and prefix[4:6].isupper()))


def read_dicom_info(path: Path) -> DicomInfo:
    """Read the fields that indexing needs from a file's header.

    Raises:
        UnreadableData: the extra `dicom` is not installed, or the header is damaged.
    """
    header = _read_info_tags(path)
    # All tags except the numbers (NumberOfFrames, Rows, Columns) and SpecificCharacterSet.
    text = {name: _element_text(header, name) for name in INFO_TAGS[:4] + INFO_TAGS[7:-1]}
    patient_id = "" if PLACEHOLDER_PATIENT_ID.fullmatch(text["PatientID"].strip()) else text["PatientID"]
    # StudyInstanceUID, SeriesInstanceUID and AccessionNumber.
    study_hash, series_hash, accession_hash = (hash_identifier(text[name]) for name in INFO_TAGS[1:4])
    birth = text["PatientBirthDate"].strip()
    sex = text["PatientSex"].strip()
    frames = _frame_count(header)
    plane = _parse_plane(header)
    planes = _frame_planes(path) if frames and "Enhanced" in _sop_class_words(text) else ()
    return DicomInfo(
        patient=hash_identifier(patient_id),
        study=study_hash,
        series=series_hash,
        accession=accession_hash,
        frames=frames,
        size=_frame_size(header),
        kind=_classify_object(text, frames),
        birth_sex_hash=hash_identifier(f"{birth} {sex}") if birth and sex else "",
        description=intern(text["SeriesDescription"].strip()),
        instance_number=text["InstanceNumber"].strip(),
        normalized_patient=hash_identifier(normalize_patient_id(patient_id)),
        patient_keys=tuple(sorted(id_keys(patient_id.strip()))),
        modality=intern(text["Modality"].strip()),
        normal=plane.normal if plane else (),
        position=plane.position if plane else 0,
        date=intern(text["StudyDate"].strip()),
        planes=planes or ((plane,) if frames == 1 else ()),
        side=(text["ImageLaterality"].strip() or text["Laterality"].strip()).upper(),
        series_number=intern(text["SeriesNumber"].strip()),
        image_type=intern(text["ImageType"].upper()),
    )


def read_frame_size(path: Path) -> tuple[int, int]:
    """Return `DicomInfo.size` alone, without reading the plane of each frame."""
    return _frame_size(_read_info_tags(path))


def _frame_size(header: Any) -> tuple[int, int]:
    return int(header.get("Columns") or 0), int(header.get("Rows") or 0)


def _read_info_tags(path: Path) -> Any:
    """Read INFO_TAGS and PLANE_TAGS, from a single read of the file's start if possible.

    Many threads call this at once, and each small read would make them compete for the GIL.
    """
    tags = [*INFO_TAGS, *PLANE_TAGS]
    with suppress(Exception):  # on any failure, the whole header is read below, which reports real errors
        with path.open("rb") as file:
            prefix = file.read(HEADER_PREFIX_BYTES)
        if DEFLATED_UID not in prefix:
            header = _pydicom().dcmread(BytesIO(prefix), force=True, specific_tags=tags, stop_before_pixels=True)
            # Columns is the last wanted tag in file order, so a prefix that has it has all the others.
            if len(prefix) < HEADER_PREFIX_BYTES or "Columns" in header:
                _frame_count(header)  # raises if a number is damaged
                return header
    return read_header(path, tags)


def _parse_plane(header: Any) -> Plane | None:
    """Parse the image plane; None if the header has no valid geometry."""
    with suppress(ValueError, TypeError):  # malformed numbers count as missing
        origin, axes = (_element_numbers(header, name) for name in PLANE_TAGS)
        if len(origin) == 3 and len(axes) == 6 and isfinite(sum(origin) + sum(axes)):
            row_x, row_y, row_z, column_x, column_y, column_z = axes
            normal = (  # the cross product of the row and column directions
                row_y * column_z - row_z * column_y,
                row_z * column_x - row_x * column_z,
                row_x * column_y - row_y * column_x,
            )
            rounded = tuple(round(component, 2) + 0.0 for component in normal)  # adding 0.0 turns -0.0 into 0.0
            return Plane(rounded, sum(map(operator.mul, normal, origin, strict=True)), tuple(origin))
    return None


def _element_text(header: Any, name: str) -> str:
    """Return an element as text. Multiple values are joined by a backslash, as in the file."""
    raw = getattr(header.get_item(name), "value", None)
    if isinstance(raw, bytes) and raw.isascii() and ESCAPE not in raw:  # saves parsing, which takes half of the time
        return raw.decode("ascii").rstrip("\0 ")
    value = header.get(name)
    if value is None:
        return ""
    return str(value) if isinstance(value, str) else "\\".join(map(str, np.atleast_1d(value)))


def _sop_class_words(text: Mapping[str, str]) -> list[str]:
    """Return the words of the SOP class name, such as "CT Image Storage"."""
    return str(_pydicom().uid.UID(text["SOPClassUID"]).name).split()


def _frame_planes(path: Path) -> tuple[Plane | None, ...]:
    """Read the plane of each frame of an enhanced multi-frame file."""
    with suppress(Exception):  # without geometry, the frames stay in stored order
        name = "FunctionalGroupsSequence"
        header = read_header(path, [*PLANE_TAGS, f"Shared{name}", f"PerFrame{name}"])
        frames = range(len(header[f"PerFrame{name}"].value))
        return tuple(_parse_plane(frame_header(header, index, PLANE_GROUPS)) for index in frames)
    return ()


def read_attributes(image_refs: Iterable[tuple[Path, int]]) -> dict[tuple[Path, int], dict[str, str]]:
    """Read each image's attributes as text, keyed by keyword or, for private attributes, by tag.

    Per-frame attributes (functional groups) are included, and long binary values are not. An unreadable file has none.
    """
    attributes = dict[tuple[Path, int], dict[str, str]]()
    last_path = None
    common = dict[str, str]()
    per_frame = list[Any]()
    for path, frame in sorted(image_refs):
        if path != last_path:
            last_path = path
            common = {}
            per_frame = []
            with suppress(UnreadableData):  # decoding the file reports it
                header = read_header(path)
                per_frame = header.get("PerFrameFunctionalGroupsSequence") or []
                header.pop("PerFrameFunctionalGroupsSequence", None)
                common = _flatten(header)
        groups = per_frame[max(frame, 1) - 1 :][:1]
        attributes[path, frame] = common | _flatten(groups[0]) if groups else common
    return attributes


def _flatten(dataset: Any) -> dict[str, str]:
    """Return the attributes of a dataset, merged with those of the first item of each nested sequence."""
    attributes = dict[str, str]()
    for tag in list(dataset.keys()):
        with suppress(Exception):  # damaged elements are skipped
            element = dataset[tag]
            if element.VR == "SQ":
                attributes = _flatten(element.value[0]) | attributes
            elif not (
                element.is_empty
                or (isinstance(element.value, bytes) and len(element.value) > MAX_BINARY_ATTRIBUTE_BYTES)
            ):
                values = element.value if element.VM > 1 else [element.value]
                texts = (f"{value:.10g}" if isinstance(value, float) else str(value) for value in values)
                attributes[element.keyword or str(tag)] = "\\".join(texts)
    return attributes


def _classify_object(text: Mapping[str, str], frames: int) -> str:
    """Return the kind of a non-diagnostic object, such as "scout"; "" for an ordinary image."""
    sop_class_words = _sop_class_words(text)
    modality = text["Modality"].strip()
    # DataVector's own predictions are never used as training or inference input.
    if text["Manufacturer"].strip() == DATAVECTOR_MANUFACTURER:
        return PREDICTION_KIND
    words = (modality, *sop_class_words, *image_type_words(modality, text["ImageType"]))
    kind = next((KIND_BY_KEYWORD[word] for word in words if word in KIND_BY_KEYWORD), "")
    # An image SOP class without frames keeps the kind "", so that decoding reports the file.
    return kind or (NON_IMAGE_KIND if sop_class_words and not frames and "Image" not in sop_class_words else "")


def _ct_image_type(modality: str, image_type: str) -> str:
    values = image_type.upper().split("\\")
    return values[2].strip() if modality == "CT" and len(values) > 2 else ""


def image_type_words(modality: str, image_type: str) -> list[str]:
    """Return the values of ImageType that decide the kind. If a CT has a third value, no other can make it a scout."""
    words = [value.strip().upper() for value in image_type.split("\\")]
    if ct_type := _ct_image_type(modality, image_type):
        return [word for word in words if word == ct_type or KIND_BY_KEYWORD.get(word) != SCOUT_KIND]
    return words


def find_turn(header: Any, index: int) -> Turn:
    """Return what brings a frame into the radiological orientation. An X-ray or a photograph stays as it is shown."""
    with suppress(Exception):  # a damaged orientation counts as missing
        if header.get("Modality") not in PROJECTION_MODALITIES:
            frame = frame_header(header, index, PLANE_GROUPS)
            return Turn.from_cosines(_element_numbers(frame, "ImageOrientationPatient"))
    return Turn()


def describe_turns(header: Any) -> str:
    """Return a text that differs if a frame's turn does; "" if no frame is turned."""
    frames = range(len(header.get("PerFrameFunctionalGroupsSequence") or [None]))
    turns = [tuple(find_turn(header, index)) for index in frames]
    return repr(turns) if any(map(any, turns)) else ""


def read_values(
    path: Path, frame: int, reserve: Callable[[int], None], opened: OpenDicom | None = None, *, orient: bool = False
) -> FloatArray:
    """Decode a frame's values after the modality LUT (C.11.1): float32, shape (height, width).

    Padding pixels get the frame's lowest value (C.7.5.1.1.2).

    MONOCHROME1 images, in which low values are bright, are inverted within the range of their bit depth, so that high
    values are bright in every file. Hounsfield units are never inverted, because they mean the same in every file.

    Args:
        frame: the frame number, starting at 1; 0 requires a single-frame file.
        reserve: called with the pixel count before decoding, to reserve memory.
        opened: the result of `open_dicom`, so that the file is not parsed or inflated again for each frame.
        orient: apply the frame's `find_turn`.
    """
    header, stored = _read_frame(path, frame, reserve, opened)
    if stored.ndim == 3 or header.PhotometricInterpretation == PALETTE:
        raise file_error(
            path,
            DataErrorCode.DICOM_IN_COLOUR,
            "has colours, and the base model takes raw intensities",
            remedy="remove it, or use a base model of colour images",
        )
    values = _apply_modality_lut(header, stored)
    if header.PhotometricInterpretation == "MONOCHROME1" and not _is_hounsfield(header):
        values *= -1
        values += np.float32(_value_range(header).sum())
    fill_non_finite(values)
    return _arrange(values, header, frame, orient=orient)


def read_8bit_image(
    path: Path, frame: int, reserve: Callable[[int], None], opened: OpenDicom | None = None, *, orient: bool = False
) -> Image.Image:
    """Render a frame as a viewer does, with the file's VOI window: 8 bits, mode L or RGB.

    The arguments are those of `read_values`.
    """
    header, stored = _read_frame(path, frame, reserve, opened)
    if stored.ndim == 3 or header.PhotometricInterpretation == PALETTE:
        colours, bits = (stored, int(header.BitsStored)) if stored.ndim == 3 else _apply_palette(header, stored)
        pixels = colours >> max(bits - 8, 0)
    else:
        greys = np.rint(_apply_voi_window(path, header, _apply_modality_lut(header, stored)))
        pixels = np.nan_to_num(255 - greys if header.PhotometricInterpretation == "MONOCHROME1" else greys)
    return Image.fromarray(_arrange(pixels.astype(np.uint8), header, frame, orient=orient))


def _arrange(pixels: NDArray[Any], header: Any, frame: int, *, orient: bool) -> NDArray[Any]:
    """Turn a frame, and then make its pixels square. Volumes have the same order, and so the same rounding."""
    turn = find_turn(header, max(frame, 1) - 1) if orient else Turn()
    pixels = turn.apply(pixels)
    if (size := _size_with_square_pixels(header)) is None:
        return pixels
    return np.array(Image.fromarray(pixels).resize(size[::-1] if turn.transposes else size, BILINEAR))


def digest_frames(path: Path, reserve: Callable[[int], None]) -> str:
    """Hash all decoded frames with their display windows and turns. Lossless transcoding does not change the result."""
    digest = hashlib.sha256()
    with open_dicom(path) as opened:
        header = opened.header
        is_grey = str(header.get("PhotometricInterpretation")).startswith("MONOCHROME")
        read = read_values if is_grey else read_8bit_image
        for index in range(_frame_count(header)):
            pixels = np.ascontiguousarray(read(path, index + 1, reserve, opened))
            digest.update(repr(pixels.shape).encode())
            digest.update(pixels.data)
            if is_grey:
                with suppress(ValueError, TypeError):  # a malformed window, which a model of raw intensities ignores
                    _, window = describe_rendering(frame_header(header, index))
                    digest.update(repr((str(header.PhotometricInterpretation), window)).encode())
        digest.update(describe_turns(header).encode())
    return digest.hexdigest()[:32]


@contextmanager
def open_dicom(path: Path, tags: list[str] | None = None) -> Iterator[OpenDicom]:
    """Open a file and read its header: the elements named in `tags`, or by default all but the pixel data.

    Raises:
        UnreadableData: the extra `dicom` is not installed, or the header is damaged.
    """
    with ExitStack() as stack:
        try:
            pydicom = _pydicom()
            file = as_uncompressed(stack.enter_context(path.open("rb")))
            header = pydicom.dcmread(file, force=True, stop_before_pixels=True, specific_tags=tags)
            _frame_count(header)  # pydicom parses numbers only when they are used, so this finds damaged ones
        except MemoryError:
            raise
        except ImportError as error:
            raise file_error(
                path,
                DataErrorCode.MISSING_PACKAGE,
                "is a DICOM file, and the packages that read it are not installed",
                remedy=install_remedy("dicom"),
            ) from error
        except Exception as error:  # damaged headers make pydicom raise nearly anything
            reason = error.strerror if isinstance(error, OSError) and error.errno else type(error).__name__
            raise file_error(
                path,
                DataErrorCode.DICOM_DAMAGED_HEADER,
                f"has a damaged header ({reason})",
                remedy="replace or remove it",
            ) from error
        yield OpenDicom(header, file, file.tell())


def read_header(path: Path, tags: list[str] | None = None) -> Any:
    """Return the header that `open_dicom` reads."""
    with open_dicom(path, tags) as opened:
        return opened.header


def read_tags(path: Path, tags: Iterable[str]) -> Any:
    """Read some elements of a header. Unlike `read_header`, this passes on an OSError and pydicom's own errors."""
    with path.open("rb") as file:
        return _pydicom().dcmread(as_uncompressed(file), force=True, stop_before_pixels=True, specific_tags=[*tags])


def read_without_pixels(file: BinaryIO) -> Any:
    """Parse an open file, but skip its long values, of which pydicom then notes the position and the length."""
    return _pydicom().dcmread(as_uncompressed(file), force=True, defer_size=1 << 20)


def _read_frame(
    path: Path, frame: int, reserve: Callable[[int], None], opened: OpenDicom | None
) -> tuple[Any, NDArray[Any]]:
    """Return the header with this frame's attributes, and the stored values: shape (height, width[, 3])."""
    if opened is None:
        with open_dicom(path) as opened:
            return _read_frame(path, frame, reserve, opened)
    header = opened.header
    if not (frames := _frame_count(header)):
        raise file_error(
            path,
            DataErrorCode.DICOM_NOT_AN_IMAGE,
            "is a DICOM file without an image",
            remedy="remove it, or its row in the manifest",
        )
    raise_file_problems(path, check_frame_number(frames, frame))
    if isinstance(opened.file, InflatingReader) and _pixel_data_bytes(header) > MAX_COMPRESSED_VOLUME_BYTES:
        raise file_error(
            path,
            DataErrorCode.VOLUME_TOO_LARGE,
            f"is a deflated DICOM file of more than {MAX_COMPRESSED_VOLUME_BYTES // 1_000_000} MB",
            remedy="export it with another transfer syntax",
        )
    index = max(frame, 1) - 1
    header = frame_header(header, index)
    reserve(int(header.Rows) * int(header.Columns))
    from pydicom.pixels.decoders.base import get_decoder
    from pydicom.pixels.utils import as_pixel_options, pixel_array

    # Of a well-formed multi-frame file, only the wanted frame is read. Any other file is parsed completely, because
    # pydicom then tolerates more encoding errors.
    is_well_formed = header.preamble and header.file_meta.get("TransferSyntaxUID")
    element = _seek_pixel_data(opened, index) if frames > 1 and is_well_formed else None
    if element is None:
        _ensure_transfer_syntax(path, opened.dataset)
    if header.file_meta.get("TransferSyntaxUID") in LOSSY_JPEG_UIDS:
        start = opened.file.tell()
        fragments = opened.file if element else opened.dataset.PixelData
        require_whole_jpeg(path, _pydicom().encaps.get_frame(fragments, index, number_of_frames=frames))
        opened.file.seek(start)
    try:
        if element is None:
            return header, pixel_array(opened.dataset, index=index)
        # Given the file, `pixel_array` would parse its header again, with the functional groups of all frames.
        decoder = get_decoder(header.file_meta.TransferSyntaxUID)
        return header, decoder.as_array(opened.file, index=index, **as_pixel_options(opened.header, **element))[0]
    except (NotImplementedError, RuntimeError) as error:  # no decoder is installed, or all have failed
        if (stored := _decode_12bit_jpeg(opened, index)) is not None:
            return header, stored
        raise file_error(
            path,
            DataErrorCode.DICOM_UNSUPPORTED_COMPRESSION,
            f"cannot be decompressed here ({header.file_meta.TransferSyntaxUID.name})",
            remedy="export it uncompressed from the PACS",
        ) from error


def _seek_pixel_data(opened: OpenDicom, index: int) -> dict[str, str] | None:
    """Seek to the pixel data's value, and return the decoder's options that describe the element.

    None unless it has the declared VR encoding, and includes the frame. A decoder that seeks checks neither.
    """
    from pydicom.datadict import keyword_for_tag
    from pydicom.pixels.utils import get_expected_length

    header, file = opened.header, opened.file
    order: Literal["big", "little"] = "big" if _is_big_endian(header) else "little"
    file.seek(opened.pixels_offset)
    group, element = (int.from_bytes(file.read(2), order) for _ in range(2))
    keyword = keyword_for_tag(group << 16 | element)
    explicit_vr = EXPLICIT_PIXEL_VR.match(after_tag := file.read(4))
    length = int.from_bytes(file.read(4) if explicit_vr else after_tag, order)
    frame_end = get_expected_length(header) * (index + 1) // _frame_count(header)
    has_frame = keyword in PIXEL_TAGS and length >= min(frame_end, 0xFFFFFFFF)  # stated by compressed data
    is_declared_implicit, _ = header.original_encoding
    if not has_frame or bool(explicit_vr) == is_declared_implicit:
        return None
    return {"pixel_keyword": keyword} | ({"pixel_vr": explicit_vr[1].decode()} if explicit_vr else {})


def _decode_12bit_jpeg(opened: OpenDicom, index: int) -> NDArray[Any] | None:
    """Decode a 12-bit greyscale JPEG, which pydicom never passes to GDCM; None for any other image.

    GDCM is a DICOM codec library. It is told the bit depth, because it writes to standard error if it has to detect it.
    """
    pydicom = _pydicom()
    header = opened.header
    syntax = header.file_meta.TransferSyntaxUID
    bits = int(header.BitsStored)
    is_greyscale = int(header.get("SamplesPerPixel") or 1) == 1 and int(header.BitsAllocated) == 16
    if syntax != pydicom.uid.JPEGExtended12Bit or not is_greyscale:
        return None
    try:
        import gdcm
    except ImportError:
        return None
    content = pydicom.encaps.get_frame(opened.dataset.PixelData, index, number_of_frames=_frame_count(header))
    compressed, pixels = (gdcm.DataElement(gdcm.Tag(0x7FE0, 0x0010)) for _ in range(2))  # the PixelData tag
    compressed.SetByteStringValue(content)
    codec = gdcm.JPEGCodec()
    codec.SetNumberOfDimensions(2)
    codec.SetDimensions((int(header.Columns), int(header.Rows), 1))
    # Samples per pixel, bits allocated, bits stored, high bit, unsigned.
    codec.SetPixelFormat(gdcm.PixelFormat(1, 12, 12, 11, 0))
    codec.SetPhotometricInterpretation(gdcm.PhotometricInterpretation(gdcm.PhotometricInterpretation.MONOCHROME2))
    if not codec.Decode(compressed, pixels):
        return None
    # GDCM's Python binding returns the bytes as a str; encoding it restores them.
    stored: NDArray[Any] = np.frombuffer(
        pixels.GetByteValue().GetBuffer().encode("utf-8", "surrogateescape"), np.uint16
    )
    if stored.size != int(header.Rows) * int(header.Columns):
        return None
    if header.get("PixelRepresentation"):  # signed pixels: sign-extend them from BitsStored to 16 bits
        sign_bit = 1 << (bits - 1)
        stored = ((stored.astype(np.int32) & (2 * sign_bit - 1)) ^ sign_bit).astype(np.int16) - np.int16(sign_bit)
    return stored.reshape(int(header.Rows), int(header.Columns))


def _ensure_transfer_syntax(path: Path, dataset: Any) -> None:
    """Check that a parsed file has pixel data, and infer its transfer syntax if that is missing."""
    if not any(name in dataset for name in PIXEL_TAGS):
        raise file_error(
            path,
            DataErrorCode.DICOM_NO_PIXEL_DATA,
            "is a DICOM file that lacks its pixels",
            remedy="export it again, with its pixels",
        )
    if not dataset.file_meta.get("TransferSyntaxUID"):
        if bytes(dataset.PixelData[:4]) == ENCAPSULATED_ITEM_TAG:
            raise file_error(
                path,
                DataErrorCode.DICOM_NO_TRANSFER_SYNTAX,
                "does not say how its pixels are compressed (the transfer syntax is missing)",
                remedy="export it again, as a DICOM file",
            )
        implicit, little_endian = dataset.original_encoding
        name = f"{'Implicit' if implicit else 'Explicit'}VR{'Little' if implicit or little_endian else 'Big'}Endian"
        dataset.file_meta.TransferSyntaxUID = getattr(_pydicom().uid, name)


def frame_header(header: Any, index: int, groups: Iterable[str] = RENDERING_GROUPS) -> Any:
    """Return a copy with a frame's functional groups at the top level, where single-frame files have their content."""
    # These come from the original, which then keeps them parsed for the next frame.
    shared, per_frame = (header.get(f"{kind}FunctionalGroupsSequence") or [] for kind in ("Shared", "PerFrame"))
    frame = copy(header)
    frame._dict = dict(header._dict)
    for part in (*shared[:1], *per_frame[index : index + 1]):
        for name in groups:
            for item in part.get(name) or []:
                frame.update(item)
    return frame


@cache
def _pydicom() -> Any:
    """Import pydicom and silence it for the whole process, because its warnings quote header values."""
    import pydicom

    logging.getLogger("pydicom").setLevel(logging.CRITICAL + 1)
    warnings.filterwarnings("ignore", module="pydicom")
    pydicom.config.settings.reading_validation_mode = pydicom.config.IGNORE
    return pydicom


def _frame_count(header: Any) -> int:
    """Return the number of frames; 0 for an object without an image. Raises if the numbers are damaged."""
    return int(header.get("NumberOfFrames") or 1) if header.get("Rows") else 0


def _pixel_data_bytes(header: Any) -> int:
    """Return the size of all frames, uncompressed."""
    factors = ("NumberOfFrames", "Rows", "Columns", "SamplesPerPixel", "BitsAllocated")
    return prod(int(header.get(name) or 1) for name in factors) // 8


def _element_numbers(header: Any, name: str) -> list[float]:
    """Parse a decimal string element, accepting decimal commas; [] if it is missing or empty."""
    value = getattr(header.get_item(name), "value", None)
    if isinstance(value, bytes):  # pydicom has not parsed it yet, and would reject a comma
        value = [part for part in value.decode("ascii").strip("\0 ").replace(",", ".").split("\\") if part.strip()]
    return [] if value is None or value == "" else [float(number) for number in np.atleast_1d(value)]


def _first_lut(header: Any, name: str, *, signed: bool) -> LookupTable | None:
    """Return the first non-empty lookup table of a sequence, if there is one."""
    item = next((item for item in header.get(name) or [] if item.get("LUTDescriptor") and item.get("LUTData")), None)
    if item is None:
        return None
    return parse_lookup_table(item.LUTDescriptor, item.LUTData, signed=signed, big_endian=_is_big_endian(header))


def _is_big_endian(header: Any) -> bool:
    return header.original_encoding[1] is False


def _apply_palette(header: Any, stored: NDArray[Any]) -> tuple[NDArray[np.uint16], int]:
    """Map stored values through the palette, and return the colours and their bit depth (C.7.9)."""
    from pydicom.pixels.processing import _expand_segmented_lut

    tables = []
    big_endian = _is_big_endian(header)
    for colour in ("Red", "Green", "Blue"):
        name = f"{colour}PaletteColorLookupTable"
        descriptor = header[f"{name}Descriptor"].value
        content = header.get(f"{name}Data")
        if content is None:
            word_dtype = ">u2" if big_endian else "<u2"
            packed = np.frombuffer(header[f"Segmented{name}Data"].value, "u1" if descriptor[2] == 8 else word_dtype)
            content = _expand_segmented_lut(tuple(packed.tolist()), "B" if descriptor[2] == 8 else "H")
        signed = bool(header.get("PixelRepresentation"))
        tables.append(parse_lookup_table(descriptor, content, signed=signed, big_endian=big_endian))
    return np.stack([table(stored) for table in tables], axis=-1), max(table.bits for table in tables)


def _apply_modality_lut(header: Any, stored: NDArray[Any]) -> FloatArray:
    """Apply the modality LUT or the rescale, and set padding pixels to NaN."""
    if table := _first_lut(header, "ModalityLUTSequence", signed=bool(header.get("PixelRepresentation"))):
        values = table(stored).astype(np.float32)
    else:
        slope, intercept = _rescale_parameters(header)
        values = np.asarray(stored * np.float64(slope) + intercept, dtype=np.float32)
    padding = [header.get(name) for name in ("PixelPaddingValue", "PixelPaddingRangeLimit")]
    if isinstance(padding[0], int):
        # The cast repairs signed padding values that were written as unsigned, such as 63536 for -2000.
        padding_range = np.array([end for end in padding if isinstance(end, int)]).astype(stored.dtype)
        values[(stored >= padding_range.min()) & (stored <= padding_range.max())] = np.nan
    return values


def describe_rendering(header: Any) -> tuple[object, object]:
    """Return all that `read_values` takes from a frame's header, and what `read_8bit_image` takes beyond that.

    Both are built-in values, which are the same however the file spells its numbers.
    """
    interpretation = str(header.get("PhotometricInterpretation"))
    palette = (
        [np.asarray(header[tag].value).tobytes() for tag in PALETTE_TAGS if tag in header]
        if interpretation == PALETTE
        else []
    )
    values = (
        [interpretation, interpretation == "MONOCHROME1" and _is_hounsfield(header), _is_big_endian(header)],
        [
            header.get(name) or 0
            for name in ("BitsAllocated", "BitsStored", "PixelRepresentation", "PlanarConfiguration")
        ],
        [header.get(name) for name in ("PixelPaddingValue", "PixelPaddingRangeLimit")],
        _describe_lut(header, "ModalityLUTSequence") or _rescale_parameters(header),
        _size_with_square_pixels(header),
        palette,
    )
    window = [_element_numbers(header, name)[:1] for name in ("WindowCenter", "WindowWidth")]
    return values, (window, str(header.get("VOILUTFunction") or "LINEAR"), _describe_lut(header, "VOILUTSequence"))


def _describe_lut(header: Any, name: str) -> object:
    table = _first_lut(header, name, signed=False)
    return table and (int(table.first), int(table.bits), table.entries.tobytes())


def _is_hounsfield(header: Any) -> bool:
    return bool(header.get("Modality") == "CT" or header.get("RescaleType") == "HU")


def _rescale_parameters(header: Any) -> tuple[float, float]:
    """Return the rescale slope and intercept. A missing or zero slope counts as 1, a missing intercept as 0."""
    slope, intercept = (_element_numbers(header, name) for name in ("RescaleSlope", "RescaleIntercept"))
    return (slope or [1.0])[0] or 1.0, (intercept or [0.0])[0]


def _value_range(header: Any) -> NDArray[np.float64]:
    """Return the lowest and the highest value that the file's bit depth allows, after the modality LUT."""
    signed = bool(header.get("PixelRepresentation"))
    if table := _first_lut(header, "ModalityLUTSequence", signed=signed):
        return np.array([0, 2**table.bits - 1], dtype=np.float64)
    bits = int(header.BitsStored)
    stored_range = np.array([0, 2**bits - 1], dtype=np.float64) - (2 ** (bits - 1) if signed else 0)
    slope, intercept = _rescale_parameters(header)
    return np.asarray(np.sort(stored_range * slope + intercept))  # the slope may be negative


def _size_with_square_pixels(header: Any) -> tuple[int, int] | None:
    """Return the reduced width and height that make the pixels square (C.7.6.3.1.7); None if they already are."""
    names = ("PixelAspectRatio", "PixelSpacing", "ImagerPixelSpacing", "NominalScannedPixelSpacing")
    pixel_height, pixel_width = next(
        (spacing for name in names if len(spacing := _element_numbers(header, name)) == 2), (1.0, 1.0)
    )
    return size_for_square_pixels((int(header.get("Columns")), int(header.get("Rows"))), pixel_height, pixel_width)


def _apply_voi_window(path: Path, header: Any, values: FloatArray) -> FloatArray:
    """Apply the file's window or VOI LUT, giving grey levels from 0 to 255 (C.11.2)."""
    centres, widths = (_element_numbers(header, name) for name in ("WindowCenter", "WindowWidth"))
    if not (centres and widths and widths[0] > 0):
        if table := _first_lut(header, "VOILUTSequence", signed=_value_range(header)[0] < 0):
            greys = apply_window(table(np.nan_to_num(values)).astype(np.float32), 0, 2**table.used_bits - 1)
            greys[np.isnan(values)] = np.nan
            return greys
        if int(header.BitsStored) > 8:
            raise file_error(
                path,
                DataErrorCode.DICOM_NO_WINDOW,
                "has values of more than 8 bits and no window: the white point is unknown",
                remedy=f"export it with a window, or {REQUEST_MEASURED_MODEL}",
            )
        return apply_window(values, *_value_range(header))
    centre = centres[0]
    width = widths[0]
    function = str(header.get("VOILUTFunction") or "LINEAR")
    if function == "SIGMOID":
        return np.asarray(255 / (1 + np.exp(-4 * (values - np.float32(centre)) / np.float32(width))), dtype=np.float32)
    if function == "LINEAR":
        # The standard defines LINEAR with these offsets (C.11.2.1.2); LINEAR_EXACT has none.
        centre -= 0.5
        width -= 1
        if width <= 0:
            return np.where(np.isnan(values), values, np.float32(255) * (values > centre))
    return apply_window(values, centre - width / 2, centre + width / 2)
