"""Text tables whose delimiters or quotes have moved cells are refused, and untidy ones are read."""

import pytest

from datavector.data import ImageDataset, ManifestOptions
from datavector.errors import UnreadableData
from datavector.labels import Classes
from tests.datavector.data.index.manifests import create_manifest


@pytest.fixture
def read(tmp_path):
    """Read lines that spaces separate, and return the number of images."""

    def read(text, **options):
        path = create_manifest(tmp_path, text.replace(" ", "\n"), *(f"{name}.png" for name in "abcd"))
        return len(ImageDataset.read(path, ManifestOptions(**{"classes": Classes(("x", "y"))} | options)))

    return read


@pytest.mark.parametrize(
    "text",
    [
        "file,patient,label a.png,P1,y b.png,P2,x,y",
        "file,patient,label a.png,P1,y, b.png,P2,x,y,",
        "file,patient,label, a.png,P1,y, b.png,P2,x,y",
        "file,patient,label,remark a.png,P1,y, b.png,P2,x,y,",
        "file;patient;label a.png;P1;y b.png;P2;x;;remark c.png;P3;x",
    ],
)
def test_surplus_cell_is_an_error(read, text):
    with pytest.raises(UnreadableData, match="row 3: there are more cells"):
        read(text)


@pytest.mark.parametrize(
    "text",
    [
        "file,patient,label a.png,P1,y, b.png,P2,x,",
        "file,patient,label a.png,P1,y b.png,P2,x,,",
        "file,patient,label,, a.png,P1,y,, b.png,P2,x,,remark",
        "file,patient,label,split a.png,P1,y,train b.png,P2,x",
        'file,patient,label,report a.png,P1,y,"one, two,three,four,five" b.png,P2,x,5"',
        'file,patient,report,label a.png,P1,"one two,three,four",x b.png,P2,,x',
    ],
)
def test_untidy_table_is_read(read, text):
    assert read(text) == 2


@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize("between", ["", "c.png,x,P1,,no ", "c.png,x\r"])
def test_stray_quotes_that_join_rows_are_an_error(read, delimiter, between):
    text = f'file,label,patient,size,ok a.png,x,P1,,yes b.png,y,P2,"3,yes {between}d.png,x,P3,4",yes'
    with pytest.raises(UnreadableData, match="has joined several rows"):
        read(text.replace(",", delimiter), consent={"ok": "yes"})


@pytest.mark.parametrize(
    ("rows", "yes"),
    [
        ("a.png,x,P1,yes b.png,y,P2,yes P1,no", "yes"),
        ("a.png,x,P1 b.png,y,P2 c.png,x,yes", ""),
        ("a.png,x,P1,no b.png,y,P2,no c.png,x,P3", "|no"),
        ("a.png,x,P1, b.png,y,P2, c.png,x,P3 d.png,x,P4", ""),
    ],
    ids=["list of another shape", "no patient", "cut short", "others have the cell"],
)
def test_short_row_that_may_hide_an_objection_is_an_error(read, rows, yes):
    with pytest.raises(UnreadableData, match=r"rows? 4.*: there are fewer cells"):
        read(f"file,label,patient,answer {rows}", consent={"answer": yes})


@pytest.mark.parametrize(
    ("rows", "yes"), [("a.png,x,0 b.png,y,1 c.png,x,2,yes", ""), ("a.png,x,P1,yes b.png,y,P2,yes c.png,x,P3", "yes")]
)
def test_empty_cells_may_be_omitted_at_the_end_of_rows(read, rows, yes):
    assert read(f"file,label,patient,answer {rows}", consent={"answer": yes}) == 2


def test_short_row_is_not_negative_for_the_findings_that_it_lacks(read):
    options = {"classes": Classes(is_multilabel=True), "blank": "no"}
    assert read("file,effusion,nodule a.png,1 b.png,,1 c.png,0", **options) == 3
    with pytest.raises(UnreadableData, match="row 4: there are fewer cells"):
        read("file,effusion,nodule a.png,1, b.png,,1 c.png,1", **options)
