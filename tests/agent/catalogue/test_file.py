"""The catalogue's file, and what the agent does without it."""

import json
import sqlite3
from contextlib import closing

import pytest

from agent.catalogue.tables import Gap
from agent.catalogue_file import CatalogueLost, editing_catalogue, read_catalogue, read_history, record_lost_uploads
from agent.migrations import migrate
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import EntryKind


@pytest.fixture
def state(hospital, tmp_path):
    state = StateFolder(tmp_path / "state")
    state.root.mkdir()
    migrate(state)
    hospital.export([(f"patient{number}", number, "yes" if number > 1 else "no") for number in range(1, 20)])
    with editing_catalogue(state) as catalogue:
        vars(catalogue).update(vars(hospital.catalogue))
    with state.ledger.sending(EntryKind.VECTOR, to="aggregator", base="base", sha256="0" * 64):
        pass
    return state


def test_file_is_a_private_database_without_ids(state):
    with closing(sqlite3.connect(state.catalogue)) as database:
        assert database.execute("SELECT count(*) FROM image JOIN alias USING (id)").fetchone() == (19,)
    assert b"patient1" not in state.catalogue.read_bytes()
    assert state.catalogue.stat().st_mode & 0o777 == 0o600


DATA = {"path": "/exports/ward-7/manifest.csv", "select": {"doctor": "Okafor"}, "consent": {"research": "agreed"}}


def has_setting_values(state) -> bool:
    return any(text in state.catalogue.read_bytes() for text in (b"ward-7", b"Okafor", b"agreed"))


def test_settings_are_stored_beside_the_catalogue_and_a_backup_keeps_the_consent_columns(state):
    with editing_catalogue(state) as catalogue:
        catalogue.roster = catalogue.roster._replace(data=DATA)
    assert (read_catalogue(state).roster.data, has_setting_values(state)) == (DATA, False)
    assert state.data_settings.stat().st_mode & 0o777 == 0o600
    for content in ("", "[1]", json.dumps(DATA | {"consent": {}})):
        state.data_settings.write_text(content)
        record_lost_uploads(state)
        assert read_catalogue(state).roster.data == {
            "consent": ["research"],
            "digest": catalogue.redact(DATA)["digest"],
        }


def test_settings_in_an_earlier_catalogue_are_moved_out_by_its_next_transaction(state):
    with closing(sqlite3.connect(state.catalogue, autocommit=True)) as database:
        database.execute("UPDATE roster SET data = ?", [json.dumps(DATA)])
    with editing_catalogue(state) as catalogue:
        assert catalogue.roster.data == DATA
    assert (read_catalogue(state), has_setting_values(state)) == (catalogue, False)


def test_lost_ledger_entries_are_still_known_after_the_ledger_has_grown(state):
    backup = state.ledger.path.read_bytes()

    def upload(sha256):
        with state.ledger.sending(EntryKind.VECTOR, to="aggregator", base="base", sha256=sha256):
            pass

    upload("1" * 64)
    with editing_catalogue(state) as catalogue:
        catalogue.note(delivered="1" * 64)
    state.ledger.path.write_bytes(backup)
    state = StateFolder(state.root)
    record_lost_uploads(state)
    upload("2" * 64)
    assert read_history(state).gaps == {Gap.LOST_UPLOADS}


def test_backup_that_has_begun_is_not_changed_by_a_transaction(state):
    before = state.catalogue.read_bytes()
    with state.catalogue.open("rb", buffering=0) as file:
        record_lost_uploads(state)
        assert file.read() == before != state.catalogue.read_bytes()


def test_failed_transaction_changes_nothing(state):
    before = read_catalogue(state)
    with pytest.raises(KeyError), editing_catalogue(state) as catalogue:
        catalogue.aliases.pop(catalogue.objections.pop().id + "?")
    assert read_catalogue(state) == before


@pytest.mark.parametrize("length", [None, 0, 50, 9000, -4096])
def test_lost_catalogue_stops_the_agent_until_a_person_starts_a_new_one(state, length):
    content = state.catalogue.read_bytes()
    state.catalogue.unlink() if length is None else state.catalogue.write_bytes(content[:length])
    migrate(state)
    record_lost_uploads(state)
    with pytest.raises(CatalogueLost) as raised:
        read_catalogue(state)
    assert f"touch {state.new_catalogue_marker}" in raised.value.remedy
    state.new_catalogue_marker.touch()
    record_lost_uploads(state)
    assert (read_catalogue(state).objections, read_history(state).whole) == ([], False)
    assert not state.new_catalogue_marker.exists()
