"""An image is recognised under another name, and never mistaken for another patient's."""

import random
from dataclasses import replace

import pytest

from agent.consent.samples import EXCERPT_BYTES, Listing, describe_samples, match
from datavector.data import ImageRecord

BANNER = random.Random(0).randbytes(2 * EXCERPT_BYTES)  # all files end alike


@pytest.fixture
def records(tmp_path):
    for number in range(3):
        (tmp_path / f"{number}.dcm").write_bytes(bytes([number]) + BANNER)
    return [ImageRecord(tmp_path / f"{number}.dcm", ("nevus",), "train", f"p{number}") for number in range(3)]


def describe(records):
    return describe_samples(records, records, known=())


def matches(samples, records):
    return [listing and listing.record for listing in match(samples, [*map(Listing, records)])]


def test_unchanged_files_are_not_opened(records, monkeypatch):
    samples = describe(records)
    monkeypatch.delattr("agent.consent.samples._hash_excerpts")
    assert matches(samples, records) == records
    assert describe_samples(records, records, known=samples) == samples


def test_new_file_with_the_same_end_does_not_stand_in_for_an_objector(records):
    assert matches(describe(records[:2]), records[1:]) == [None, records[1]]


def test_consenting_duplicate_does_not_stand_in_for_an_objector(records):
    records[1].path.write_bytes(records[0].path.read_bytes())
    assert matches(describe(records[:2]), records[1:2]) == [None, records[1]]


@pytest.mark.parametrize("patient", ["p0", "another"])
def test_replaced_file_is_the_same_sample_only_for_the_same_patient(records, patient):
    samples = describe(records[:1])
    records[0].path.write_bytes(b"other pixels")
    current = replace(records[0], group=patient)
    assert matches(samples, [current]) == [current if patient == "p0" else None]


def test_link_without_its_target_is_gone(records, tmp_path):
    link = replace(records[0], path=tmp_path / "link.dcm")
    link.path.symlink_to(records[0].path)
    samples = describe([link])
    records[0].path.unlink()
    assert matches(samples, [link]) == [None]


def test_case_that_loses_an_image_is_excluded(records):
    case = replace(records[0], extra_images=((records[1].path, 0), (records[2].path, 0)))
    assert matches(describe([case]), [replace(case, extra_images=case.extra_images[:1])]) == [None]
