import json

from datavector.utils.released_keys import swap_keys

KEYS = {"": {"multilabel": "several"}, "hospitals.*.points.*": {"falsePositives": "alarms"}}


def test_keys_are_translated_only_at_their_paths():
    stored = {"several": True, "hospitals": {"several": {"points": [{"alarms": 1}]}, "alarms": None}}
    expected = {"multilabel": True, "hospitals": {"several": {"points": [{"falsePositives": 1}]}, "alarms": None}}
    assert swap_keys(stored, KEYS) == expected


def test_order_and_unknown_keys_survive_even_if_they_are_names_of_the_code():
    stored = {"z": 1, "several": True, "multilabel": "of a later release", "hospitals": "damaged"}
    assert json.dumps(swap_keys(swap_keys(stored, KEYS), KEYS)) == json.dumps(stored)
