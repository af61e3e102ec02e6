"""A denied hospital has no last contact, also where a file's time cannot be set."""

import os
from unittest.mock import Mock

import pytest

from datavector.status.last_contacts import mark_denied, read_last_contacts, record_contact


@pytest.mark.parametrize("is_smb", [False, True])
def test_denial_hides_a_hospital_until_it_calls_again(tmp_path, monkeypatch, is_smb):
    if is_smb:
        monkeypatch.setattr(os, "utime", Mock(side_effect=PermissionError))
    record_contact(tmp_path / "north")
    mark_denied(tmp_path / "north")
    assert read_last_contacts(tmp_path) == {}
    record_contact(tmp_path / "north")
    assert read_last_contacts(tmp_path).keys() == {"north"}
