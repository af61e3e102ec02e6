"""Copy the attributes that identify a patient and a study into DataVector's DICOM results, byte for byte.

A PACS files an object by these attributes. Their character set is often undeclared or wrong, so text is normally not
decoded: results get the bytes and the Specific Character Set of the images.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from pydicom import DataElement, Dataset, config
from pydicom.charset import python_encoding
from pydicom.datadict import dictionary_VR
from pydicom.tag import BaseTag, Tag
from pydicom.valuerep import CUSTOMIZABLE_CHARSET_VR, DA, TM

UTF8 = "ISO_IR 192"
# Type 2 attributes of the Patient and General Study modules: present in every object, even if empty.
REQUIRED = (
    "PatientName", "PatientID", "PatientBirthDate", "PatientSex", "StudyID", "StudyDate", "StudyTime",
    "AccessionNumber", "ReferringPhysicianName",
)  # fmt: skip
OPTIONAL = (
    "IssuerOfPatientID", "IssuerOfPatientIDQualifiersSequence", "TypeOfPatientID", "OtherPatientIDs",
    "OtherPatientIDsSequence", "OtherPatientNames", "PatientBirthTime", "PatientAge", "PatientIdentityRemoved",
    "DeidentificationMethod", "DeidentificationMethodCodeSequence", "IssuerOfAccessionNumberSequence",
    "StudyDescription", "ProcedureCodeSequence", "ReferringPhysicianIdentificationSequence", "AdmissionID",
    "IssuerOfAdmissionIDSequence",
)  # fmt: skip
KEYWORDS = ("SpecificCharacterSet", *REQUIRED, *OPTIONAL)


def placeholder_identification() -> Dataset:
    """Empty attributes with which highdicom builds an object, before `copy_identification` fills them."""
    dataset = Dataset()
    for keyword in REQUIRED:
        setattr(dataset, keyword, "")
    dataset.SpecificCharacterSet = UTF8
    return dataset


def copy_identification(source: Dataset, result: Dataset) -> None:
    """Copy the patient and study attributes of `source` into a finished result, in place.

    A result may have text of its own outside ASCII, such as a class name. It is then written in UTF-8 if the source's
    text can be converted without loss; else only the sequence items with such text declare UTF-8.

    The text attributes of `source` must not have been accessed before, because pydicom decodes them on first access.
    """
    identification = _copy(source, map(Tag, (*REQUIRED, *OPTIONAL)))
    _repair(identification)
    declared = source.get("SpecificCharacterSet")
    character_sets = [declared] if isinstance(declared, str) else list(declared or ())
    items = [item for element in result.iterall() if element.VR == "SQ" for item in element.value]
    non_ascii = [item for item in items if not all(str(element.value).isascii() for element in _texts(item))]
    if non_ascii and (decoded := _decoded(source, identification, character_sets)) is not None:
        result.update(decoded)
        result.SpecificCharacterSet = UTF8
        return
    for item in non_ascii:
        item.SpecificCharacterSet = UTF8
    if character_sets and python_encoding.get(character_sets[0], "").startswith(
        "iso2022_jp"
    ):  # pydicom cannot write ASCII in it
        for item in (result, *items):
            for element in _texts(item):
                element.value = str(element.value).encode()
    result.update(identification)
    result.pop("SpecificCharacterSet", None)
    if declared:
        result.SpecificCharacterSet = declared


def _texts(dataset: Dataset) -> list[DataElement]:
    """Return the non-empty elements whose encoding depends on the Specific Character Set."""
    return [element for element in dataset if element.VR in CUSTOMIZABLE_CHARSET_VR and element.value]


def _copy(source: Dataset, tags: Iterable[BaseTag]) -> Dataset:
    """Copy the non-private attributes among `tags`, with text as bytes. Damaged ones are left out."""
    copied = Dataset()
    for tag in tags:
        if tag not in source or tag.is_private:
            continue
        with suppress(Exception):  # pydicom raises nearly anything for a damaged element
            representation = dictionary_VR(tag)
            value: Any = source.get_item(tag).value
            if representation == "SQ":
                value = [_copy(item, list(item.keys())) for item in source[tag].value]
            elif representation not in CUSTOMIZABLE_CHARSET_VR:
                value = source[tag].value
            copied.add(DataElement(tag, representation, value, validation_mode=config.IGNORE))
    return copied


def _decoded(source: Dataset, identification: Dataset, character_sets: list[str]) -> Dataset | None:
    """Return the identification with its text decoded; None if the character set is missing, unknown or wrong."""
    if not character_sets or not all(term in python_encoding for term in character_sets):
        return None
    decoded = Dataset()
    decoded.update({element.tag: source[element.tag] for element in identification if element.tag in source})
    if any("\ufffd" in str(element.value) for element in decoded.iterall()):
        return None
    _repair(decoded)
    return decoded


def _repair(identification: Dataset) -> None:
    """Convert dates and times to the standard's format, and empty the values that it does not allow."""
    for keyword in ("PatientBirthDate", "StudyDate", "StudyTime"):
        text = str(identification.pop(keyword).value) if keyword in identification else ""
        try:
            value = str(TM(text.replace(":", "")) or "") if keyword == "StudyTime" else f"{DA(text):%Y%m%d}"
        except ValueError, TypeError:
            value = ""
        setattr(identification, keyword, value)
    if identification.get("PatientSex") not in ("F", "M", "O"):
        identification.PatientSex = ""
