"""An image is recognised under another name and pseudonym, and never mistaken for another patient's."""

from pathlib import Path

import pytest

from agent.catalogue import samples
from agent.catalogue.samples import list_records, match_samples
from agent.catalogue.tables import Catalogue
from datavector.data import ImageId, ImageRecord
from datavector.data.image_identity import ANY_INPUT
from tests.agent.catalogue.catalogues import follow


def listings(catalogue, text):
    """Each word is FILES:PIXELS:PATIENT, with a character for each image. The pixels `?` cannot be read."""
    records = []
    for names, contents, patient in (word.split(":") for word in text.split()):
        ids = tuple(ImageId() if pixels == "?" else ImageId(pixels, "", (0, 0, 0)) for pixels in contents)
        others = tuple((Path(name), 0) for name in names[1:])
        records.append(ImageRecord(Path(names[0]), ("nevus",), "", patient, extra_images=others, ids=ids))
    return list_records(follow(catalogue, records), records)


CHANGES = {  # the records before and after, and the first file of each earlier one
    "new names and pseudonyms": ("1:a:A 2:b:B", "1:b:A 2:a:B", "21"),
    "the objector's name and pseudonym pass on": ("1:a:A 2:b:B", "1:b:A", "-1"),
    "other pixels under the same name": ("1:a:A", "1:b:A", "-"),
    "a twin objects": ("1:a:A 2:a:B", "2:a:B", "-2"),
    "a twin objects, and the other is renamed": ("1:a:A 2:a:B", "1:a:B", "-1"),
    "the same without patients": ("1:a: 2:a:", "3:a:", "--"),
    "the same with new pseudonyms": ("1:a:A 2:a:B 3:c:C", "1:a:A 2:c:B", "--2"),
    "twins are exported again": ("1:a:A 2:a:B", "3:a:X 4:a:Y", "34"),
    "blank images follow their patients": ("1:a:A 2:x:A 3:b:B 4:x:B", "1:b:A 2:x:A 3:a:B 4:x:B", "3412"),
    "a file cannot be read": ("1:a:A 2:b:B", "1:?:A", "1-"),
    "an unreadable file is another patient's": ("1:a:A 2:b:B", "1:?:B", "--"),
    "an unreadable file among renumbered ones": ("1:a: 2:b: 3:c:", "1:?: 2:c:", "--2"),
    "a case loses an image": ("123:abc:A", "12:ab:A", "-"),
    "a case has an unreadable image": ("123:abc:A", "123:a?c:A", "1"),
    "a case has an unreadable and another image": ("123:abc:A", "123:a?d:A", "-"),
    "a case's image becomes readable": ("123:a?c:A", "123:abc:A", "1"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_samples_are_matched_one_to_one(change):
    before, after, expected = CHANGES[change]
    catalogue = Catalogue()
    matching = match_samples([listing.sample for listing in listings(catalogue, before)], listings(catalogue, after))
    assert "".join(listing.record.path.name if listing else "-" for listing in matching.listings) == expected


def test_twin_that_is_not_on_the_roster_does_not_stand_in_for_an_objector():
    catalogue = Catalogue()
    objector, _ = listings(catalogue, "1:a:A 2:a:B")
    assert match_samples([objector.sample], listings(catalogue, "3:a:B")).missing == [objector.sample]


def test_renamed_case_keeps_the_order_of_its_images():
    catalogue = Catalogue()
    (before,), (after,) = (listings(catalogue, text) for text in ("123:abc:A", "456:cab:B"))
    sample, record = samples.follow(follow(catalogue, [after.record]), before.sample, after, ANY_INPUT)
    assert [path.name for path, _ in record.image_refs] == ["5", "6", "4"]
    assert (sample.images, sample.is_edited) == (before.sample.images, False)
