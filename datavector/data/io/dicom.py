"""Reads DICOM files: their pixels, and hashes that tell their patients apart.

pydicom, of the extra `dicom`, is imported only when a DICOM file is read. Text of a header is never in a message or a
log. Section numbers such as C.11.1 are of https://dicom.nema.org/medical/dicom/current/output/html/part03.html.
"""

from __future__ import annotations

import hashlib
import logging
import operator
import re
import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from functools import cache
from io import BytesIO
from math import isfinite
from pathlib import Path
from sys import intern
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.safetensors_io import FloatArray
from datavector.data.input_errors import ASK_FOR_MEASURED, file_error, refuse_file, wrong_frame
from datavector.data.io.dicom_lut import Lookup, read_lookup
from datavector.data.io.resize import BILINEAR, square_size, to_greys, without_gaps
from datavector.errors import DataErrorCode, UnreadableData
from datavector.utils.names import key

DIRECTORY = b"1.2.840.10008.1.3.10"  # UID in the header of a DICOMDIR, which lists other files
TAGS = [
    "PatientID", "StudyInstanceUID", "SeriesInstanceUID", "AccessionNumber", "NumberOfFrames", "Rows", "Columns",
    "SOPClassUID", "Modality", "ImageType", "SeriesDescription", "InstanceNumber", "PatientBirthDate", "PatientSex",
    "StudyDate", "Manufacturer", "SpecificCharacterSet",
]  # fmt: skip
PLANE = ("ImagePositionPatient", "ImageOrientationPatient")
NOBODY = re.compile(  # a PatientID that anonymisers write into all files
    r"(?:anonym[a-z]*|anon|(?:anonym[a-z]* )?patient|patient ?id|de-?identified|unknown|unnamed|no ?name|none|null|nil|"
    r"n/?a|removed|redacted|deleted|hidden|masked|blank|test|dummy|default|[0x*_.?-]{2,})",
    re.IGNORECASE,
)
SCOUTS, SCREENS, CAPTURES = "scout", "dose or summary screen", "secondary capture"
RAW = "raw detector image"  # "For Processing": a negative, as a rule
BESIDE = frozenset({SCOUTS, SCREENS, CAPTURES, RAW})  # they count as pictures where their study has no others
KINDS = {  # of files that are no ordinary pictures, by modality, a word in the SOP class's name, or image type
    "SR": "structured report", "KO": "structured report", "PR": "presentation state", "State": "presentation state",
    "DOC": "document", "Encapsulated": "document", "SEG": "mask", "Segmentation": "mask",
    "RTSTRUCT": "radiotherapy object", "RTPLAN": "radiotherapy object", "RTDOSE": "radiotherapy object",
    "RTRECORD": "radiotherapy object", "LOCALIZER": SCOUTS, "REF_SURVIEW": SCOUTS, "DOSE_INFO": SCREENS,
    "PATIENT_INFO": SCREENS, "RESULTS": SCREENS, "SCREEN SAVE": SCREENS, "Secondary": CAPTURES,
    "Processing": RAW,
}  # fmt: skip
VIEWS = ("CR", "DX", "MG", "US", "XA", "RF", "XC", "ES", "SM", "OP", "IO", "PX")  # modalities without slices
NO_PICTURE = "waveform or other object"
MAKER, ANSWER = "DataVector", "model's answer"  # as `datavector.pacs` writes them into studies
PALETTE = "PALETTE COLOR"
HEADER = 1 << 16  # bytes that nearly all headers fit into
LONGEST_VALUE = 64  # bytes of a binary attribute that may tell stacks apart; longer ones are protocols
ESCAPE = b"\x1b"  # begins text of another character set, whose bytes look like ASCII
ITEM = b"\xfe\xff\x00\xe0"  # compressed pixels begin with it


class Plane(NamedTuple):
    """Where an image lies in the patient (C.7.6.2.1.1).

    Attributes:
        position: along the normal, in mm.
        origin: the centre of its first pixel, in mm.
    """

    normal: tuple[float, ...]
    position: float
    origin: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class Identity:
    """Hashes of a file's patient, study, series and accession number, each "" if the header has none.

    Attributes:
        patient: "" also for a placeholder such as ANONYMOUS.
        frames: pictures in the file; 0 for a report, a plan and the like.
        size: width and height of a picture.
        kind: what the file is if it is no ordinary picture, such as "scout"; else "".
        person: hash of the date of birth and the sex; "" if either is missing.
        description: the series description, for the hospital alone.
        number: the slice's number in its series; "" if the header has none.
        spelled: hash of the PatientID in the form that all ways to write it share, such as 0012 and 12.
        modality: such as CT.
        normal: of the slice's plane; () if the header does not say where the slice lies.
        position: of the slice along the normal, in mm.
        date: the day of the study, such as 20260131; "" if the header has none.
        planes: of each picture in the file; None where it has none, and () if the file does not tell them.
        own: "study" or "series" if the header gave this slice one of its own: see
        `datavector.data.index.dicom_headers`.
    """

    patient: str
    study: str
    series: str
    accession: str
    frames: int
    size: tuple[int, int]
    kind: str = ""
    person: str = ""
    description: str = field(default="", repr=False)
    number: str = ""
    spelled: str = ""
    modality: str = ""
    normal: tuple[float, ...] = ()
    position: float = 0
    date: str = ""
    planes: tuple[Plane | None, ...] = ()
    own: str = ""

    @property
    def order(self) -> tuple[int, ...]:
        """The numbers of several pictures, from 1, in the order of their positions; () if they are not all parallel."""
        planes = [plane for plane in self.planes if plane]
        if len(planes) < max(2, len(self.planes)) or len({plane.normal for plane in planes}) > 1:
            return ()
        return tuple(index + 1 for index in sorted(range(len(planes)), key=lambda index: planes[index].position))

    def plane(self, frame: int) -> Plane | None:
        """The plane of a picture, numbered from 1; 0 is the only one."""
        index = max(frame, 1) - 1
        return self.planes[index] if index < len(self.planes) else None


def is_dicom(path: Path) -> bool:
    """True if a file's content is DICOM, but not a DICOMDIR, which has no pictures."""
    try:
        with path.open("rb") as file:
            begin = file.read(512)
    except OSError:  # decoding the file will raise it again, and explain it
        return False
    return (begin[128:132] == b"DICM" or _is_bare(begin)) and DIRECTORY not in begin


def _is_bare(begin: bytes) -> bool:
    """True if content begins as DICOM does without its first 132 bytes: with a short element of the group 2 or 8."""
    group, number, size = (int.from_bytes(begin[at:end], "little") for at, end in ((0, 2), (2, 4), (4, 8)))
    return group in (2, 8) and number < 0x100 and (size < 0x100 or (begin[4:6].isalpha() and begin[4:6].isupper()))


def identify(path: Path) -> Identity:
    """Reads a file's identity from its header.

    Raises:
        UnreadableData: the extra `dicom` is missing, or the header is damaged.
    """
    header = _read_begin(path)
    text = {name: _text(header, name) for name in TAGS[:4] + TAGS[7:-1]}
    patient = "" if NOBODY.fullmatch(text["PatientID"].strip()) else text["PatientID"]
    study, series, accession = (hashed(text[name]) for name in TAGS[1:4])
    birth, sex = text["PatientBirthDate"].strip(), text["PatientSex"].strip()
    frames = _frames(header)
    plane = _plane(header)
    planes = _frame_planes(path) if frames and "Enhanced" in _class(text) else ()
    return Identity(
        hashed(patient),
        study,
        series,
        accession,
        frames,
        (int(header.get("Columns") or 0), int(header.get("Rows") or 0)),
        _kind(text, frames),
        hashed(f"{birth} {sex}") if birth and sex else "",
        intern(text["SeriesDescription"].strip()),
        text["InstanceNumber"].strip(),
        hashed(key(patient)),
        intern(text["Modality"].strip()),
        plane.normal if plane else (),
        plane.position if plane else 0,
        intern(text["StudyDate"].strip()),
        planes or ((plane,) if frames == 1 else ()),
    )


def _read_begin(path: Path) -> Any:
    """The elements of TAGS, from a single read where that is enough: threads then hardly wait for each other."""
    with suppress(Exception):  # the header is longer or damaged, or a package is missing, which the next lines tell
        with path.open("rb") as file:
            begin = file.read(HEADER)
        header = _pydicom().dcmread(BytesIO(begin), force=True, specific_tags=[*TAGS, *PLANE], stop_before_pixels=True)
        if len(begin) < HEADER or "Columns" in header:  # the last element of TAGS in a file
            _frames(header)
            return header
    return _read_header(path, specific_tags=[*TAGS, *PLANE], stop_before_pixels=True)


def _plane(header: Any) -> Plane | None:
    """The plane of a slice; None if the header does not say where it lies."""
    with suppress(ValueError, TypeError):  # damaged numbers say nothing
        place, axes = (_numbers(header, name) for name in PLANE)
        if len(place) == 3 and len(axes) == 6 and isfinite(sum(place) + sum(axes)):
            (a, b, c), (d, e, f) = axes[:3], axes[3:]
            normal = b * f - c * e, c * d - a * f, a * e - b * d
            rounded = tuple(round(component, 2) + 0.0 for component in normal)
            return Plane(rounded, sum(map(operator.mul, normal, place)), tuple(place))
    return None


def _text(header: Any, name: str) -> str:
    """An element as text; several values are joined by a backslash, as in the file."""
    raw = getattr(header.get_item(name), "value", None)
    if isinstance(raw, bytes) and raw.isascii() and ESCAPE not in raw:  # saves parsing, which takes half of the time
        return raw.decode("ascii").rstrip("\0 ")
    value = header.get(name)
    return "" if value is None else str(value) if isinstance(value, str) else "\\".join(map(str, np.atleast_1d(value)))


def _class(text: Mapping[str, str]) -> list[str]:
    """The words of a file's SOP class, such as "CT Image Storage"."""
    return str(_pydicom().uid.UID(text["SOPClassUID"]).name).split()


def _frame_planes(path: Path) -> tuple[Plane | None, ...]:
    """The plane of each picture in an enhanced multi-frame file."""
    with suppress(Exception):  # a file that says less has its pictures in stored order
        name = "FunctionalGroupsSequence"
        header = _read_header(path, specific_tags=[*PLANE, f"Shared{name}", f"PerFrame{name}"], stop_before_pixels=True)
        planes = []
        for groups in header[f"PerFrame{name}"].value:
            frame = _pydicom().Dataset()
            frame.update(header)
            for part in (*(header.get(f"Shared{name}") or [])[:1], groups):
                for sequence in ("PlanePositionSequence", "PlaneOrientationSequence"):
                    for item in part.get(sequence) or []:
                        frame.update(item)
            planes.append(_plane(frame))
        return tuple(planes)
    return ()


def read_attributes(pictures: Iterable[tuple[Path, int]]) -> dict[tuple[Path, int], dict[str, str]]:
    """The short attributes of pictures as text, with those of their functional groups, by keyword or private tag."""
    attributes = dict[tuple[Path, int], dict[str, str]]()
    last_path, common, per_frame = None, dict[str, str](), list[Any]()
    for path, frame in sorted(pictures):
        if path != last_path:
            last_path, common, per_frame = path, {}, []
            with suppress(UnreadableData):  # decoding the file reports it
                header = read_header(path)
                per_frame = header.get("PerFrameFunctionalGroupsSequence") or []
                header.pop("PerFrameFunctionalGroupsSequence", None)
                common = _flatten(header)
        groups = per_frame[max(frame, 1) - 1 :][:1]
        attributes[path, frame] = common | _flatten(groups[0]) if groups else common
    return attributes


def _flatten(dataset: Any) -> dict[str, str]:
    """The attributes of a data set, and of the first item of each sequence in it."""
    attributes = dict[str, str]()
    for tag in list(dataset.keys()):
        with suppress(Exception):  # a damaged element tells nothing apart
            element = dataset[tag]
            if element.VR == "SQ":
                attributes = _flatten(element.value[0]) | attributes
            elif not (element.is_empty or (isinstance(element.value, bytes) and len(element.value) > LONGEST_VALUE)):
                values = element.value if element.VM > 1 else [element.value]
                texts = (f"{value:.10g}" if isinstance(value, float) else str(value) for value in values)
                attributes[element.keyword or str(tag)] = "\\".join(texts)
    return attributes


def _kind(text: Mapping[str, str], frames: int) -> str:
    """What a file is that shows no patient, or not as a picture to learn from; "" for all others."""
    stored = _class(text)
    types = [each.strip().upper() for each in text["ImageType"].split("\\")]
    if text["Manufacturer"].strip() == MAKER:  # no model learns from another one, or answers about its answer
        return ANSWER
    kind = next((KINDS[word] for word in (text["Modality"].strip(), *stored, *types) if word in KINDS), "")
    return kind or (NO_PICTURE if stored and not frames and "Image" not in stored else "")  # else it is damaged


def read_values(path: Path, frame: int, reserve: Callable[[int], None], header: Any = None) -> FloatArray:
    """The measured values of a picture: float32, shape (height, width), after the modality LUT (C.11.1).

    Padding gets the lowest value of the picture (C.7.5.1.1.2).

    In MONOCHROME1 pictures low values are bright. They are inverted within the range of their bits, so that high values
    are bright in every file. Hounsfield units are never inverted: they mean the same in every file.

    Args:
        frame: as in `datavector.data.decode.decode`.
        reserve: called with the number of pixels before they are decoded.
        header: of `read_header`, which saves time where several pictures of a file are read.
    """
    header, stored = _read(path, frame, reserve, header)
    if stored.ndim == 3 or header.PhotometricInterpretation == PALETTE:
        raise file_error(
            path,
            DataErrorCode.DICOM_IN_COLOUR,
            "has colours, and the base model takes measured values",
            remedy="remove it, or take a base model of colour images",
        )
    values = _measured(header, stored)
    hounsfield = header.get("Modality") == "CT" or header.get("RescaleType") == "HU"
    if header.PhotometricInterpretation == "MONOCHROME1" and not hounsfield:
        values *= -1
        values += np.float32(_range(header).sum())
    without_gaps(values)
    size = _square_size(header)
    return values if size is None else np.array(Image.fromarray(values).resize(size, BILINEAR))


def read_picture(path: Path, frame: int, reserve: Callable[[int], None], header: Any = None) -> Image.Image:
    """A picture as a viewer shows it, through the file's own window: 8 bits, mode L or RGB.

    Args:
        frame, reserve, header: as in `read_values`.
    """
    header, stored = _read(path, frame, reserve, header)
    if stored.ndim == 3 or header.PhotometricInterpretation == PALETTE:
        colours, bits = (stored, int(header.BitsStored)) if stored.ndim == 3 else _through_palette(header, stored)
        pixels = colours >> max(bits - 8, 0)
    else:
        greys = np.rint(_through_own_window(path, header, _measured(header, stored)))
        pixels = np.nan_to_num(255 - greys if header.PhotometricInterpretation == "MONOCHROME1" else greys)
    image, size = Image.fromarray(np.ascontiguousarray(pixels, dtype=np.uint8)), _square_size(header)
    return image if size is None else image.resize(size, BILINEAR)


def read_header(path: Path) -> Any:
    """All of a file but its pixels."""
    return _read_header(path, stop_before_pixels=True)


def _read(path: Path, frame: int, reserve: Callable[[int], None], header: Any) -> tuple[Any, NDArray[Any]]:
    """The header, completed for this picture, and the stored values: shape (height, width), or (height, width, 3)."""
    if header:  # the next picture needs it as it is
        header, elements = copy(header), header._dict
        header._dict = dict(elements)
    else:
        header = read_header(path)
    if not (frames := _frames(header)):
        raise file_error(
            path,
            DataErrorCode.DICOM_NOT_AN_IMAGE,
            "is a DICOM file without a picture",
            remedy="remove it, or its line in the table",
        )
    refuse_file(path, wrong_frame(frames, frame))
    index = max(frame, 1) - 1
    _describe_frame(header, index)
    reserve(int(header.Rows) * int(header.Columns))
    from pydicom.pixels.utils import pixel_array

    # A file with one picture is read as a whole, because pydicom then tolerates more mistakes in it.
    source = path if frames > 1 and header.preamble else _completed(path, _pydicom().dcmread(path, force=True))
    try:
        with path.open("rb") as file:  # pydicom does not find a file in memory by its path
            return header, pixel_array(file if source is path else source, index=index)
    except (NotImplementedError, RuntimeError) as error:  # no decoder is installed, or all have failed
        if (stored := _jpeg_of_12_bits(header, source, index)) is not None:
            return header, stored
        raise file_error(
            path,
            DataErrorCode.DICOM_UNSUPPORTED_COMPRESSION,
            f"cannot be decompressed here ({header.file_meta.TransferSyntaxUID.name})",
            remedy="let the PACS export it uncompressed",
        ) from error


def _jpeg_of_12_bits(header: Any, source: Any, index: int) -> NDArray[Any] | None:
    """The stored greys of a JPEG with 12 bits, which pydicom never gives to GDCM; None for any other picture.

    GDCM is told the precision. If it has to find out, it writes to the process's standard error.
    """
    pydicom = _pydicom()
    syntax, bits = header.file_meta.TransferSyntaxUID, int(header.BitsStored)
    grey = int(header.get("SamplesPerPixel") or 1) == 1 and int(header.BitsAllocated) == 16
    if syntax != pydicom.uid.JPEGExtended12Bit or not grey:
        return None
    try:
        import gdcm
    except ImportError:
        return None
    file = pydicom.dcmread(source, force=True) if isinstance(source, Path) else source
    content = pydicom.encaps.get_frame(file.PixelData, index, number_of_frames=_frames(header))
    compressed, pixels = (gdcm.DataElement(gdcm.Tag(0x7FE0, 0x0010)) for _ in range(2))
    compressed.SetByteStringValue(content)
    codec = gdcm.JPEGCodec()
    codec.SetNumberOfDimensions(2)
    codec.SetDimensions((int(header.Columns), int(header.Rows), 1))
    codec.SetPixelFormat(gdcm.PixelFormat(1, 12, 12, 11, 0))
    codec.SetPhotometricInterpretation(gdcm.PhotometricInterpretation(gdcm.PhotometricInterpretation.MONOCHROME2))
    if not codec.Decode(compressed, pixels):
        return None
    stored: NDArray[Any] = np.frombuffer(
        pixels.GetByteValue().GetBuffer().encode("utf-8", "surrogateescape"), np.uint16
    )
    if stored.size != int(header.Rows) * int(header.Columns):
        return None
    if header.get("PixelRepresentation"):
        sign = 1 << (bits - 1)
        stored = ((stored.astype(np.int32) & (2 * sign - 1)) ^ sign).astype(np.int16) - np.int16(sign)
    return stored.reshape(int(header.Rows), int(header.Columns))


def _completed(path: Path, file: Any) -> Any:
    """A whole file, with the transfer syntax that it should name."""
    if not any(name in file for name in ("PixelData", "FloatPixelData", "DoubleFloatPixelData")):
        raise file_error(
            path,
            DataErrorCode.DICOM_NO_PIXEL_DATA,
            "is a DICOM file that lacks its pixels",
            remedy="export it again, with its pixels",
        )
    if not file.file_meta.get("TransferSyntaxUID"):
        if bytes(file.PixelData[:4]) == ITEM:
            raise file_error(
                path,
                DataErrorCode.DICOM_NO_TRANSFER_SYNTAX,
                "does not say how its pixels are compressed (the transfer syntax is missing)",
                remedy="export it again, as a DICOM file",
            )
        implicit, little_endian = file.original_encoding
        name = f"{'Implicit' if implicit else 'Explicit'}VR{'Little' if implicit or little_endian else 'Big'}Endian"
        file.file_meta.TransferSyntaxUID = getattr(_pydicom().uid, name)
    return file


def _read_header(path: Path, **options: Any) -> Any:
    try:
        header = _pydicom().dcmread(path, force=True, **options)
        _frames(header)  # pydicom parses numbers only when they are used, so this finds damaged ones
        return header
    except MemoryError:
        raise
    except ImportError as error:
        raise file_error(
            path,
            DataErrorCode.MISSING_PACKAGE,
            "is a DICOM file, and the packages that read it are not installed",
            remedy="run: pip install 'datavector[dicom]'",
        ) from error
    except Exception as error:  # damaged headers make pydicom raise nearly anything
        reason = error.strerror if isinstance(error, OSError) and error.errno else type(error).__name__
        raise file_error(
            path, DataErrorCode.DICOM_DAMAGED_HEADER, f"has a damaged header ({reason})", remedy="replace or remove it"
        ) from error


def _describe_frame(header: Any, index: int) -> None:
    """Copies one picture's scale and window to the top of the header, where files with a single picture have them."""
    shared, each = (header.get(f"{kind}FunctionalGroupsSequence") or [] for kind in ("Shared", "PerFrame"))
    for groups in (*shared[:1], *each[index : index + 1]):
        for name in ("PixelValueTransformationSequence", "FrameVOILUTSequence", "PixelMeasuresSequence"):
            for item in groups.get(name) or []:
                header.update(item)


@cache
def _pydicom() -> Any:
    """The package, silenced, because its warnings quote headers."""
    import pydicom

    logging.getLogger("pydicom").setLevel(logging.CRITICAL + 1)
    warnings.filterwarnings("ignore", module="pydicom")
    pydicom.config.settings.reading_validation_mode = pydicom.config.IGNORE
    return pydicom


def _frames(header: Any) -> int:
    return int(header.get("NumberOfFrames") or 1) if header.get("Rows") else 0


def hashed(text: str) -> str:
    """A digest that stands for a name in a header; "" for none."""
    return intern(hashlib.sha256(text.strip().encode()).hexdigest()[:16]) if text.strip() else ""


def _numbers(header: Any, name: str) -> list[float]:
    """The numbers of an element that is text; none if it is absent or empty. They may have a decimal comma."""
    value = getattr(header.get_item(name), "value", None)
    if isinstance(value, bytes):  # pydicom has not parsed it yet, and would refuse a comma
        value = [part for part in value.decode("ascii").strip("\0 ").replace(",", ".").split("\\") if part.strip()]
    return [] if value is None or value == "" else [float(each) for each in np.atleast_1d(value)]


def _lookup(header: Any, name: str, *, signed: bool) -> Lookup | None:
    """The first table of a sequence, if there is one that is not empty."""
    item = next((item for item in header.get(name) or [] if item.get("LUTDescriptor") and item.get("LUTData")), None)
    if item is None:
        return None
    return read_lookup(item.LUTDescriptor, item.LUTData, signed=signed, big_endian=_is_big_endian(header))


def _is_big_endian(header: Any) -> bool:
    return header.original_encoding[1] is False


def _through_palette(header: Any, stored: NDArray[Any]) -> tuple[NDArray[np.uint16], int]:
    """Colours, and their bits (C.7.9)."""
    from pydicom.pixels.processing import _expand_segmented_lut

    tables, big_endian = [], _is_big_endian(header)
    for colour in ("Red", "Green", "Blue"):
        name = f"{colour}PaletteColorLookupTable"
        descriptor, content = header[f"{name}Descriptor"].value, header.get(f"{name}Data")
        if content is None:
            packed = np.frombuffer(
                header[f"Segmented{name}Data"].value, "u1" if descriptor[2] == 8 else ">u2" if big_endian else "<u2"
            )
            content = _expand_segmented_lut(tuple(packed.tolist()), "B" if descriptor[2] == 8 else "H")
        signed = bool(header.get("PixelRepresentation"))
        tables.append(read_lookup(descriptor, content, signed=signed, big_endian=big_endian))
    return np.stack([table(stored) for table in tables], axis=-1), max(table.bits for table in tables)


def _measured(header: Any, stored: NDArray[Any]) -> FloatArray:
    """Values after the modality LUT; NaN where there is padding."""
    if table := _lookup(header, "ModalityLUTSequence", signed=bool(header.get("PixelRepresentation"))):
        values = table(stored).astype(np.float32)
    else:
        slope, intercept = _scale(header)
        values = np.asarray(stored * np.float64(slope) + intercept, dtype=np.float32)
    padding = [header.get(name) for name in ("PixelPaddingValue", "PixelPaddingRangeLimit")]
    if isinstance(padding[0], int):
        ends = np.array([end for end in padding if isinstance(end, int)]).astype(stored.dtype)  # 63536 may mean -2000
        values[(stored >= ends.min()) & (stored <= ends.max())] = np.nan
    return values


def _scale(header: Any) -> tuple[float, float]:
    """The rescale slope and intercept."""
    slope, intercept = (_numbers(header, name) for name in ("RescaleSlope", "RescaleIntercept"))
    return (slope or [1.0])[0] or 1.0, (intercept or [0.0])[0]


def _range(header: Any) -> NDArray[np.float64]:
    """The lowest and the highest value that a file's bits can hold, after its modality LUT."""
    signed = bool(header.get("PixelRepresentation"))
    if table := _lookup(header, "ModalityLUTSequence", signed=signed):
        return np.array([0, 2**table.bits - 1], dtype=np.float64)
    bits = int(header.BitsStored)
    ends = np.array([0, 2**bits - 1], dtype=np.float64) - (2 ** (bits - 1) if signed else 0)
    slope, intercept = _scale(header)
    return ends * slope + intercept


def _square_size(header: Any) -> tuple[int, int] | None:
    """The width and height that make a picture's pixels square, fewer than it has (C.7.6.3.1.7); None if they are."""
    names = ("PixelAspectRatio", "PixelSpacing", "ImagerPixelSpacing", "NominalScannedPixelSpacing")
    high, wide = next((found for name in names if len(found := _numbers(header, name)) == 2), (1.0, 1.0))
    return square_size((int(header.get("Columns")), int(header.get("Rows"))), high, wide)


def _through_own_window(path: Path, header: Any, values: FloatArray) -> FloatArray:
    """Greys from 0 to 255 (C.11.2)."""
    centres, widths = (_numbers(header, name) for name in ("WindowCenter", "WindowWidth"))
    if not (centres and widths and widths[0] > 0):
        if table := _lookup(header, "VOILUTSequence", signed=_range(header)[0] < 0):
            greys = to_greys(table(np.nan_to_num(values)).astype(np.float32), 0, 2**table.used_bits - 1)
            greys[np.isnan(values)] = np.nan
            return greys
        if int(header.BitsStored) > 8:
            raise file_error(
                path,
                DataErrorCode.DICOM_NO_WINDOW,
                "has values of more than 8 bits and no window: nothing says what is white",
                remedy=f"export it with a window, or {ASK_FOR_MEASURED}",
            )
        return to_greys(values, *_range(header))
    centre, width = centres[0], widths[0]
    function = str(header.get("VOILUTFunction") or "LINEAR")
    if function == "SIGMOID":
        return np.asarray(255 / (1 + np.exp(-4 * (values - np.float32(centre)) / np.float32(width))), dtype=np.float32)
    if function == "LINEAR":
        centre, width = centre - 0.5, width - 1
        if width <= 0:
            return np.where(np.isnan(values), values, np.float32(255) * (values > centre))
    return to_greys(values, centre - width / 2, centre + width / 2)
