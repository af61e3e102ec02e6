import pytest

from datavector.data.patient_identity import connect, id_in_table, id_keys


@pytest.mark.parametrize(
    ("first", "second"),
    [("7", "007"), ("P-007", "p7"), ("12_L", "12_R"), ("12L", "012-r"), ("12", "12 left"), ("Doe_OD", "Doe_OS")],
)
def test_spellings_and_sides_are_one_patient_unless_joining_is_off(first, second):
    assert id_keys(first) & id_keys(second)
    assert not id_keys(first, joins=False) & id_keys(second, joins=False)


@pytest.mark.parametrize(
    ("first", "second"),
    [("12_L", "13_L"), ("L", "R"), ("L_12", "R_12"), ("Paul", "Paur"), ("12_CC", "12_MLO"), ("1-011", "11-01")],
)
def test_other_ids_are_two_patients(first, second):
    assert not id_keys(first) & id_keys(second)


def test_numbers_that_look_like_dates_stay_apart():
    keys = [key for number in range(20240001, 20242001) for key in id_keys(f"P{number}")]
    assert len(keys) == len({*keys})


def test_name_that_is_not_utf_8_has_keys():
    assert id_keys("M\udcfcller")


def test_placeholder_is_no_id_but_a_number_always_is():
    cells = ["unknown", "ANONYMOUS", "xxx", "--", "0", "000", "-1", "99999", "Anna"]
    assert [*filter(None, map(id_in_table, cells))] == ["0", "000", "-1", "99999", "Anna"]


def test_chain_of_links_leads_to_the_lowest_id():
    assert connect([{"c", "d"}, {"a", "d"}, {"b"}, set(), {"f", "e"}]) == dict(zip("acdef", "aaaee", strict=True))
