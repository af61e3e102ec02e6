"""An objection outlasts its row, and ends only when that row says yes."""

import pytest

OTHERS = [(f"p{number}", number) for number in range(10, 40)]
BOTH = {("A", 1), ("A", 2)}
ONE_ROW = [("A", 1, "no"), ("A", 2, "yes")]
OPT_OUT = [("A", 1), ("A", 2), ("A", None, "no")]
BESIDE = [("A", 1, "no"), ("A", 1, "yes"), ("A", 2)]
WITHDRAWN = [("A", 1, "yes", "yes"), ("A", 2)]

EXPORTS = {  # the rows of each export, and what is used of the last
    "the row is deleted": ([ONE_ROW, [("A", 2)]], set()),
    "the patient leaves and returns with new images": ([ONE_ROW, [], [("A", 3)]], set()),
    "the patient returns under another spelling": ([[("7", 1, "no")], [("007", 3)]], set()),
    "the patient returns under another ID": ([ONE_ROW, [("B", 2), ("B", 3)]], set()),
    "the list of opt-outs is missing": ([OPT_OUT, [("A", 1), ("A", 2)]], set()),
    "an opt-out precedes the first image": ([[("A", None, "no")], [("A", 1)]], set()),
    "the cell is emptied": ([ONE_ROW, [("A", 1, ""), ("A", 2)]], set()),
    "an emptied cell would mean consent": ([WITHDRAWN, [("A", 1, "yes", ""), ("A", 2)]], set()),
    "a yes stood beside it": ([BESIDE, BESIDE[1:]], set()),
    "that yes was missing for a while": ([BESIDE, BESIDE[::2], BESIDE[1:]], set()),
    "one of two rows says yes, and the other is deleted": (
        [[("A", 1, "no"), ("A", 2, "no")], ONE_ROW, [("A", 2)]],
        set(),
    ),
    "a later objection is taken back": ([ONE_ROW, [("A", 2), ("A", 3, "pending")], [("A", 2), ("A", 3)]], set()),
    "a copy says yes": ([ONE_ROW, [("A", 2), ("B", 1)]], set()),
    "a twin stays after the objector's rows": ([[*ONE_ROW, ("B", 1), ("B", 3)], [("B", 3)]], set()),
    "the row says yes": ([ONE_ROW, [("A", 1), ("A", 2)]], BOTH),
    "the row returns and says yes": ([ONE_ROW, [("A", 2)], [("A", 1), ("A", 2)]], BOTH),
    "the opt-out says yes": ([OPT_OUT, [("A", 1), ("A", 2), ("A", None, "yes")]], BOTH),
    "the withdrawal is taken back": ([WITHDRAWN, [("A", 1, "yes", "no"), ("A", 2)]], BOTH),
    "both rows of an image say yes": ([BESIDE, [("A", 1), *BESIDE[1:]]], BOTH),
    "it ends for the twin too": ([[*ONE_ROW, ("B", 1)], [("A", 1), ("A", 2), ("B", 1)]], {*BOTH, ("B", 1)}),
    "the ID was corrected meanwhile": ([[("B", 1, "no")], ONE_ROW, [("A", 1), ("A", 2)]], BOTH),
    "a copy was removed before": (
        [[("A", 1), ("B", 1), ("B", 3)], [("A", 1), ("B", 3)], [("A", 1), ("B", 3, "no")]],
        {("A", 1)},
    ),
}


@pytest.mark.parametrize(("exports", "expected"), EXPORTS.values(), ids=EXPORTS)
def test_objection_ends_only_when_its_row_says_yes(hospital, exports, expected):
    *_, used = (hospital.export([*rows, *OTHERS]) for rows in exports)
    assert used == {*OTHERS, *expected}


@pytest.mark.parametrize(("rows", "expected"), [([("p10", 2)], set()), ([("p10", 1), ("p10", 2)], {1, 2})])
def test_objection_follows_new_pseudonyms_and_frees_the_old_id(hospital, rows, expected):
    hospital.export([*ONE_ROW, *OTHERS])
    renamed = [("A", 10), *((f"new{number}", number) for _, number in OTHERS[1:])]
    assert hospital.export([*rows, *renamed]) == {*renamed, *(("p10", number) for number in expected)}


def test_yes_in_another_column_does_not_end_an_objection_whose_column_is_ignored(hospital):
    hospital.export([*WITHDRAWN, *OTHERS])
    settings = {"consent": {"consent": "yes"}, "ignore_columns": ["withdrawn"]}
    assert hospital.export([*WITHDRAWN, *OTHERS], **settings) == {*OTHERS}


def test_note_counts_the_patients_who_are_left_out_from_memory(hospital):
    hospital.export([*ONE_ROW, ("B", 3), ("B", 4), ("B", None, "no"), *OTHERS])
    hospital.export([("A", 2), ("B", 3), ("B", 4), ("C", 5), ("C", 6, "no"), *OTHERS])
    assert "3 images of 2 patients" in hospital.inventory.usable.notes[-1]


def test_patients_who_shared_a_placeholder_do_not_share_an_objection(hospital):
    hospital.export([*(("99999", number) for number in range(1, 8)), *OTHERS])
    corrected = [(f"own{number}", number) for number in range(2, 8)]
    assert hospital.export([("A", 1, "no"), *corrected, *OTHERS]) == {*corrected, *OTHERS}
