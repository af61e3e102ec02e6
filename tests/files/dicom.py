"""DICOM files for tests, as a scanner writes them."""

from pathlib import Path

import numpy as np
import pydicom
from numpy.typing import NDArray
from pydicom import dcmread
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import CTImageStorage, DeflatedExplicitVRLittleEndian, ExplicitVRLittleEndian, generate_uid

FILES = Path(pydicom.__file__).parent / "data/test_files"  # real files that ship with pydicom


def deflate(path: Path) -> Path:
    """Write a copy of a DICOM file in Deflated Explicit VR Little Endian."""
    dataset = dcmread(path)
    dataset.file_meta.TransferSyntaxUID = DeflatedExplicitVRLittleEndian
    copy = path.with_name(f"deflated-{path.name}")
    dataset.save_as(copy, enforce_file_format=True)
    return copy


def write_dicom(path: Path, pixels: NDArray[np.integer], **elements: object) -> Path:
    """Write 8- or 16-bit pixels of shape (height, width) or (frames, height, width), or 8-bit (height, width, 3).

    Args:
        elements: DICOM elements by keyword, such as PatientID. They override those derived from the pixels.
    """
    bits = 8 * pixels.dtype.itemsize
    is_colour = pixels.shape[-1] == 3
    frames = len(pixels) if pixels.ndim == 3 and not is_colour else 1
    height, width = pixels.shape[:2] if is_colour else pixels.shape[-2:]
    header = Dataset()
    header.file_meta = FileMetaDataset()
    header.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    header.file_meta.MediaStorageSOPClassUID = header.SOPClassUID = CTImageStorage
    header.file_meta.MediaStorageSOPInstanceUID = header.SOPInstanceUID = generate_uid()
    attributes = {
        "Rows": height, "Columns": width, "NumberOfFrames": frames, "SamplesPerPixel": 3 if is_colour else 1,
        "PhotometricInterpretation": "RGB" if is_colour else "MONOCHROME2", "PlanarConfiguration": 0,
        "BitsAllocated": bits, "BitsStored": bits, "HighBit": bits - 1,
        "PixelRepresentation": int(pixels.dtype.kind == "i"), **elements,
    }  # fmt: skip
    for name, value in attributes.items():
        setattr(header, name, value)
    header.PixelData = pixels.tobytes()
    path.parent.mkdir(parents=True, exist_ok=True)
    header.save_as(path, enforce_file_format=True)
    return path


def item(**elements: object) -> Dataset:
    """Return an item of a sequence, from DICOM elements by keyword."""
    dataset = Dataset()
    dataset.update(elements)
    return dataset
