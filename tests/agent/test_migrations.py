"""Recorded state folders migrate, also when the agent is killed at any write, and can be read before that."""

import json
import os
import re
import shutil
import sys
import threading
import traceback
from dataclasses import asdict
from functools import partial
from itertools import count

import pytest

from agent.catalogue.tables import Role
from agent.catalogue_file import editing_catalogue, read_catalogue
from agent.consent.changed_settings import describe_changed_settings
from agent.consent.errors import ConsentUnknown
from agent.consent.guard import ConsentGuard, may_write_spooled_work
from agent.ledger_report import print_ledger
from agent.migrations import MARKER, has_old_records, migrate
from agent.patient.answer import PatientLookup
from agent.runtime import lock_state_folder
from agent.settings import PLACEHOLDER_CONNECTION, PREFIX, AgentSettings
from agent.state_folder import AGENT, BACKUP_FILES, OLD_RECORDS, StateFolder
from datavector.artifacts.base_model import BaseModelFolder
from datavector.config import load_settings
from datavector.utils.fs import write_json
from tests.datavector.training.dinov2 import register_tiny_dinov2
from tests.released.recording import RECORDED, RECORDINGS, extract, unpack

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")

KILLED = 9
DELETED = re.compile(r"local-heads/|(frequencies|runs)\.json|vector\.local\.|calls/(Upload|BeginUpload|CompleteVisit)-")
MARKER_FILE = f".datavector-{AGENT}"


def is_killed(action, *, before_write: int) -> bool:
    """Run an action in a process that dies, without any cleanup, just before this change to the file system."""
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert code in (0, KILLED)
        return code == KILLED
    writes = count()

    def count_write(event, arguments):
        is_write = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        if (is_write or event in ("os.remove", "os.rmdir", "os.rename")) and next(writes) == before_write:
            os._exit(KILLED)

    sys.addaudithook(count_write)
    try:
        action()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
        os._exit(1)


def contents(state):
    files = (
        path for path in state.root.rglob("*") if path.is_file() and path not in (state.lock, state.catalogue_lock)
    )
    return {str(path.relative_to(state.root)): path.read_bytes() for path in files}


def start(state):
    with lock_state_folder(state):
        migrate(state)


def run_after_each_kill(state, action):
    """Yield once for each write of `action`: the folder is as recorded, then the action is killed there, and redone."""
    recorded = shutil.copytree(state.root, state.root.with_name("recorded"), symlinks=True)
    for write in count():
        was_killed = is_killed(action, before_write=write)
        action()
        yield
        if not was_killed:
            assert write > 2
            return
        shutil.rmtree(state.root)
        shutil.copytree(recorded, state.root, symlinks=True)


def settings_of(folder, hospital, **data):
    flags = {"state": folder / hospital / "state", "data.path": folder / "data" / hospital}
    flags |= {f"data.{name}": value for name, value in ({"one_image_per_patient": True} | data).items()}
    return load_settings(AgentSettings, None, PLACEHOLDER_CONNECTION | flags, prefix=PREFIX)


def guard_of(folder, hospital, **data):
    return ConsentGuard(settings_of(folder, hospital, **data), BaseModelFolder.load(folder / "base"), threading.Event())


@pytest.fixture(autouse=True)
def _tiny_network_and_no_pause(monkeypatch):
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("agent.consent.guard.SECOND_LOOK_SECONDS", 0)


@pytest.mark.parametrize("name", sorted(path.name.partition(".")[0] for path in RECORDINGS.glob("7a039ed*")))
def test_migration_erases_only_heads_class_counts_and_spooled_work_wherever_it_is_killed(name, tmp_path):
    unpack(name, tmp_path)
    states = [StateFolder(folder) for folder in tmp_path.glob("*/state")]
    assert any((state.root / "local-heads").is_dir() for state in states)
    for state in states:
        before = contents(state)
        kept = {file: before[file] for file in before if not DELETED.search(file)}
        for _ in run_after_each_kill(state, lambda state=state: start(state)):
            after = contents(state)
            assert json.loads(after[MARKER_FILE]) == MARKER
            assert after.pop(state.catalogue.name)
            assert after.pop(state.data_settings.name)
            assert after | {MARKER_FILE: b""} == kept


def describe(catalogue):
    """All that does not depend on the key, which is drawn anew for a folder without one."""
    images = sorted(image[2:] for image in catalogue.images)  # their order follows their digests
    samples = [(sample.patient, sample.split) for sample in catalogue.roster.samples]
    return catalogue.history[1:], images, samples, catalogue.roster.state, catalogue.works, catalogue.exclusions


@pytest.mark.parametrize("name", RECORDED)
def test_every_folder_gets_its_whole_catalogue_wherever_it_is_killed(name, tmp_path):
    extract(name, tmp_path)
    for state in map(StateFolder, tmp_path.glob("*/state")):
        for folder in ("bases", "images", "personalised"):  # they would only take time to copy
            shutil.rmtree(state.root / folder, ignore_errors=True)
        expected = describe(read_catalogue(state))
        for _ in run_after_each_kill(state, partial(start, state)):
            assert (has_old_records(state), describe(read_catalogue(state))) == (False, expected)


@pytest.mark.parametrize("hospital", ["north", "south"])
def test_study_keeps_its_answers_splits_and_vector_wherever_the_first_check_is_killed(hospital, tmp_path):
    """North has objections and open erasures, and south has given out new pseudonyms."""
    extract("a886d71", tmp_path)
    extract("additions/a886d71", tmp_path)
    state = StateFolder(tmp_path / hospital / "state")
    recorded = tmp_path / hospital / "settings.json"
    flags = json.loads(recorded.read_text()) if recorded.exists() else {}
    data = {name.removeprefix("data."): value for name, value in flags.items() if name.startswith("data.")}
    answers = json.loads((tmp_path / "patient-show.json").read_text().replace(f"{hospital}/../", ""))[hospital]
    old = json.loads((state.root / "roster.json").read_bytes())

    def check():
        start(state)
        assert not guard_of(tmp_path, hospital, **data).check().outdates_work

    for _ in run_after_each_kill(state, check):
        roster = read_catalogue(state).roster
        assert [sample.split for sample in roster.samples] == [sample[5] for sample in old["samples"]]
        assert asdict(roster.state) == old["state"]
        assert not any((state.root / name).exists() for name in OLD_RECORDS)
        lookup = PatientLookup(settings_of(tmp_path, hospital, **data))
        for patient, expected in answers.items():
            answer = json.loads(json.dumps(asdict(lookup.answer(patient))).replace(f"{tmp_path}/", ""))
            assert answer == {name: expected[name] for name in answer}


def test_exported_local_heads_are_erased_also_after_a_restore(tmp_path):
    unpack("7a039ed", tmp_path)
    state = StateFolder(tmp_path / "restored")
    state.root.mkdir()
    for file in {*BACKUP_FILES, *OLD_RECORDS} & {*os.listdir(tmp_path / "south/state")}:  # noqa: PTH208
        shutil.copy(tmp_path / "south/state" / file, state.root)
    (tmp_path / "watched").mkdir()
    (tmp_path / "watched/current").symlink_to("small-1")
    write_json(state.releases, [str(tmp_path / name) for name in ("release", "watched/current", "gone/model")])
    for name in ("release", "watched/small-1", "watched/small-2", "unrelated"):
        (tmp_path / f"{name}.local.onnx").touch()
    start(state)
    assert [path.name for path in tmp_path.rglob("*.local.onnx")] == ["unrelated.local.onnx"]


def test_fit_that_gave_no_model_is_repeated(tmp_path):
    (tmp_path / MARKER_FILE).touch()
    state = StateFolder(tmp_path)
    write_json(state.last_fit, {"reason": "on the test split, the model does clearly worse than chance on nevus"})
    start(state)
    assert not state.last_fit.exists()


@pytest.mark.parametrize("name", ["6ade160", "9c8c35c", "7a039ed"])
def test_reading_changes_nothing_beside_a_running_agent(name, tmp_path):
    unpack(name, tmp_path)
    state = StateFolder(tmp_path / "north/state")
    before = contents(state)
    with lock_state_folder(state):
        print_ledger(state, as_json=False)
        assert PatientLookup(settings_of(tmp_path, "north")).listing.error is None
        assert not guard_of(tmp_path, "north").preview().removals
    assert contents(state) == before


def test_first_consent_check_gives_0_19_its_pixel_digests_wherever_it_is_killed(tmp_path):
    unpack("9c8c35c", tmp_path)
    state = StateFolder(tmp_path / "north/state")
    splits = [sample[6] for sample in json.loads((state.root / "roster.json").read_bytes())["samples"]]
    vector = state.vector.read_bytes()

    def check():
        start(state)
        assert not guard_of(tmp_path, "north").check().removals

    for _ in run_after_each_kill(state, check):
        catalogue = read_catalogue(state)
        roster, history = catalogue.roster, catalogue.history
        assert ([sample.split for sample in roster.samples], state.vector.read_bytes()) == (splits, vector)
        assert history.whole
        trained = {image.pixels for image in catalogue.images if image.role is Role.TRAINED}
        assert trained == {sample.pixels[0] for sample in roster.samples if sample.split != "test"}


def test_objection_during_the_upgrade_from_0_19_excludes_only_that_image(tmp_path):
    unpack("9c8c35c", tmp_path)
    (tmp_path / "data/north/nevus/nevus00a.png").unlink()
    assert len(guard_of(tmp_path, "north").check().excluded) == 1


@pytest.fixture
def filtered(tmp_path):
    """North's state folder, as if 0.22.0 had left a new image out by `data.filter = {consent = "yes"}`."""
    unpack("7a039ed", tmp_path)
    folder = tmp_path / "data/north"
    rows = [f"{file},{file.parent.name},yes" for file in sorted(folder.glob("*/*.png"))]
    refused = shutil.copy(tmp_path / "data/centre/nevus/nevus00a.png", folder / "nevus/refused.png")
    rows = [f"{row},patient{number}" for number, row in enumerate([*rows, f"{refused},nevus,no"])]
    (folder / "manifest.csv").write_text("\n".join(["file,label,consent,patient", *rows]))
    state = StateFolder(tmp_path / "north/state")
    roster = json.loads((state.root / "roster.json").read_bytes())
    write_json(state.root / "roster.json", roster | {"data": {"path": str(folder), "filter": {"consent": "yes"}}})
    start(state)
    return state


def test_newly_named_consent_column_is_counted(filtered, tmp_path):
    manifest = tmp_path / "data/north/manifest.csv"
    with editing_catalogue(filtered) as catalogue:
        catalogue.roster = catalogue.roster._replace(data={"path": str(manifest)})
    settings = settings_of(tmp_path, "north", **{"consent.consent": "yes"})
    change = describe_changed_settings(settings, BaseModelFolder.load(tmp_path / "base").classes)
    assert change == "the change of data.consent excludes 1 image, and admits 0"


def test_dropped_filter_stops_the_work_and_erases_nothing(filtered, tmp_path):
    before = contents(filtered)
    with pytest.raises(ConsentUnknown, match=r"'consent'.*data\.consent.*data\.select.*data\.ignore_columns"):
        guard_of(tmp_path, "north").check()
    assert not may_write_spooled_work(settings_of(tmp_path, "north"))
    assert contents(filtered) == before


@pytest.mark.parametrize(("data", "added"), [({"consent.Consent": "yes"}, 0), ({"ignore_columns": ["consent"]}, 1)])
def test_moved_filter_is_no_objection(filtered, tmp_path, data, added):
    settings = settings_of(tmp_path, "north", **data)
    change = describe_changed_settings(settings, BaseModelFolder.load(tmp_path / "base").classes)
    assert change.startswith("the change of data.filter, data.")
    assert change.endswith(f"excludes 0 images, and admits {added}")
    review = guard_of(tmp_path, "north", **data).check()
    assert (review.removals, review.added) == ([], added)
    assert may_write_spooled_work(settings)
