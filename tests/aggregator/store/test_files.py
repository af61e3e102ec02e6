"""The aggregator's file store: atomic writes, path safety, permissions and erasure."""

import shutil
import stat
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from aggregator.store.base_model_import import import_base
from aggregator.store.files import Store
from datavector.artifacts.base_model import BASE_DESCRIPTION_FILE, BASE_GRAPH_FILE, BASE_WEIGHTS_FILE, REFERENCE_FILE
from datavector.artifacts.reference_images import ReferenceImages, load_reference
from datavector.errors import BaseModelError, NotFound
from datavector.evaluation.patient_counts import (
    EvaluationResults,
    PatientEvaluation,
    PatientFlow,
    evaluate_logits,
    evaluate_subgroups,
)
from datavector.utils.fs import write_json
from tests.files.damage import damages
from tests.peers.serving import make_base


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "store")


# --- Base models


def test_base_model_is_imported_once_and_found_by_name_and_digest(store, small_base):
    first = store.import_base(small_base.path)
    second = store.import_base(small_base.path)
    assert first == second
    assert store.base(small_base.digest).path == store.base(small_base.name).path == first.path
    assert sorted(path.name for path in first.path.iterdir()) == [
        BASE_DESCRIPTION_FILE,
        BASE_WEIGHTS_FILE,
        BASE_GRAPH_FILE,
    ]


def test_base_import_copies_only_artifact_files(store, small_base, tmp_path):
    source = shutil.copytree(small_base.path, tmp_path / "source")
    (source / "notes.txt").write_text("private")
    assert sorted(path.name for path in store.import_base(source).path.iterdir()) == [
        BASE_DESCRIPTION_FILE,
        BASE_WEIGHTS_FILE,
        BASE_GRAPH_FILE,
    ]


def test_interrupted_base_import_is_invisible_and_fixed_by_next_import(store, small_base):
    target = store.import_base(small_base.path).path
    (target / BASE_DESCRIPTION_FILE).unlink()
    assert store.bases() == []
    assert store.import_base(small_base.path).digest == small_base.digest


def test_tampered_base_model_is_not_imported(store, small_base, tmp_path):
    source = shutil.copytree(small_base.path, tmp_path / "source")
    (source / BASE_WEIGHTS_FILE).write_bytes((source / BASE_WEIGHTS_FILE).read_bytes()[:-1] + b"!")
    with pytest.raises(BaseModelError, match="altered"):
        store.import_base(source)
    assert store.bases() == []


def test_base_without_graph_is_stored_and_import_command_says_how_to_add_it(store, small_base, tmp_path):
    source = shutil.copytree(small_base.path, tmp_path / "source")
    (source / BASE_GRAPH_FILE).unlink()
    assert store.import_base(source).digest == small_base.digest
    with pytest.raises(BaseModelError, match=f"has no {BASE_GRAPH_FILE}.*`datavector base graph {source}`"):
        import_base(source, store.root)


def test_reimporting_base_model_updates_its_graph(store, small_base, tmp_path):
    store.import_base(small_base.path)
    source = shutil.copytree(small_base.path, tmp_path / "source")
    (source / BASE_GRAPH_FILE).write_bytes(b"of another opset")
    assert (store.import_base(source).path / BASE_GRAPH_FILE).read_bytes() == b"of another opset"


def test_reference_set_is_imported_with_mode_0600_and_not_distributed(store, tmp_path):
    images = np.zeros((2, 8, 8, 3), dtype=np.uint8)
    reference = ReferenceImages(images, np.arange(2), np.array([True, False]))
    source = make_base(tmp_path / "base", reference=reference).path
    imported = store.import_base(source)
    assert stat.S_IMODE((imported.path / REFERENCE_FILE).stat().st_mode) == 0o600
    assert load_reference(imported).labels.tolist() == [0, 1]
    assert store.base_file(imported.digest, REFERENCE_FILE) is None, "hospitals do not get them"
    (source / REFERENCE_FILE).unlink()
    with pytest.raises(BaseModelError, match=f"has no {REFERENCE_FILE}"):
        store.import_base(source)


def test_unknown_base_model_error_lists_available_ones(store, small_base):
    store.import_base(small_base.path)
    with pytest.raises(BaseModelError, match=rf"0 base models 'lite'.*small \({small_base.digest}\)"):
        store.base("lite")


def test_unreadable_base_model_is_logged_once_and_skipped(store, small_base, caplog):
    store.import_base(small_base.path)
    other = store.root / "bases" / "0" / BASE_DESCRIPTION_FILE
    other.parent.mkdir()
    other.write_text("{}")
    for _ in range(2):
        assert [base.name for base in store.bases()] == [small_base.name]
    assert caplog.text.count(str(other.parent)) == 1


def test_base_file_returns_only_artifact_files(store, small_base):
    store.import_base(small_base.path)
    assert store.base_file(small_base.digest, BASE_WEIGHTS_FILE).is_file()
    assert store.base_file(small_base.digest, "../../registry.sqlite") is None
    assert store.base_file("sha256:" + "0" * 64, BASE_WEIGHTS_FILE) is None


# --- Names


@pytest.mark.parametrize("name", ["..", ".", "", "a/b", "/etc", "../x", ".hidden", "a\n", "a\x00b", "A", "é", "a/"])
@pytest.mark.parametrize("method", ["version", "release"])
def test_unsafe_name_in_store_path_raises_not_found(store, method, name):
    with pytest.raises(NotFound):
        getattr(store, method)(name)
    for hospital, digest in ((name, "0" * 64), ("north", name)):
        with pytest.raises(NotFound):
            store.blob(hospital, digest)
    with pytest.raises(NotFound):
        store.upload(name, "0" * 64)
    with pytest.raises(NotFound):
        store.base_file(f"sha256:{name}", BASE_WEIGHTS_FILE)


@given(st.text(max_size=20))
def test_store_paths_stay_inside_root_for_any_name(name):
    root = Path("/store")
    store = object.__new__(Store)
    store.root = root
    for path_for in (store.version, store.release, lambda name: store.blob(name, name)):
        try:
            path = path_for(name)
        except NotFound:
            continue
        assert ".." not in path.parts
        assert path.is_relative_to(root)


# --- Evaluation results


def test_evaluation_round_trips_by_hospital(store):
    labels = np.arange(6) % 2
    logits = np.random.default_rng(0).normal(size=(6, 2))
    groups = evaluate_subgroups(labels, logits, [], [{"sex": "female"}] * 6, 1)
    saved = PatientEvaluation(evaluate_logits(labels, logits), groups, {"labels": "two readers"}, untouched=False)
    assert store.evaluators("brain-1") == frozenset()
    store.save_evaluation("brain-1", "north", saved)
    assert store.evaluators("brain-1") == {"north"}
    loaded = store.load_evaluations("brain-1")["north"]
    for kind in ("confusion", "bins", "scores"):
        assert np.array_equal(getattr(loaded.counts, kind), getattr(saved.counts, kind))
    assert np.array_equal(loaded.subgroups["sex", "female"], groups["sex", "female"])
    assert (loaded.about, loaded.untouched) == (saved.about, False)


def test_evaluation_round_trip_keeps_rare_classes_and_patient_flow(store):
    labels = np.repeat([0, 1, 2], [9, 3, 3])
    saved = PatientEvaluation(evaluate_logits(labels, np.eye(3)[labels], min_patients=5), flow=PatientFlow(40, 15, 0))
    store.save_evaluation("brain-1", "north", saved)
    loaded = store.load_evaluations("brain-1")["north"]
    assert (loaded.flow, loaded.counts.patients) == (saved.flow, 15)
    for name, values in vars(saved.counts.rare_classes).items():
        assert np.array_equal(getattr(loaded.counts.rare_classes, name), values)


def test_evaluation_file_of_older_version_is_loaded(store):
    content = {"confusion": [[3, 0], [1, 2]], "bins": [[0.0, 0.0, 0.0]] * 10}
    write_json(store.root / "versions/brain-1/evaluations/north.json", content)
    loaded = store.load_evaluations("brain-1")["north"]
    assert (loaded.counts.patients, loaded.counts.scores, loaded.untouched) == (6, None, False)
    assert loaded.patient_ids == "unknown"


def test_corrupt_evaluation_and_report_files_are_treated_as_missing(store):
    store.save_evaluation(
        "brain-1", "north", PatientEvaluation(EvaluationResults(np.eye(2, dtype=np.int64), np.zeros((2, 3))))
    )
    store.write_report("brain-1", {"outliers": {}})
    for file in list(store.root.rglob("*.json")):
        for damage in damages(file):
            assert store.report("brain-1") in (None, {"outliers": {}}), damage
            if store.load_evaluations("brain-1") == {}:
                assert store.evaluators("brain-1") == frozenset(), damage


# --- Reports, erasure


def test_erase_version_removes_all_its_files_and_no_others(store):
    for name in ("brain-1", "brain-10"):
        store.write_version(name, {})
        store.write_report(name, {"weights_sha256": name})
        store.release(name).mkdir()
        store.release(name).with_name(f".{name}.partial").mkdir()
    assert "brain-1" in store.versions()
    store.delete_version("brain-1")
    store.delete_version("brain-1")
    assert "brain-1" not in store.versions()
    assert (store.report("brain-1"), store.report("brain-10")) == (None, {"weights_sha256": "brain-10"})
    remaining = {path.relative_to(store.root).parts[1] for path in store.root.glob("*/*")}
    assert remaining == {"brain-10", ".brain-10.partial"}


def test_interrupted_erase_hides_release_and_can_be_resumed(store, monkeypatch):
    store.write_version("brain-1", {})
    store.release("brain-1").mkdir()
    (store.release("brain-1") / "SHA256SUMS").touch()

    def interrupted_rmtree(folder, **_):
        if folder.exists():
            raise KeyboardInterrupt

    with monkeypatch.context() as broken:
        broken.setattr(shutil, "rmtree", interrupted_rmtree)
        with pytest.raises(KeyboardInterrupt):
            store.delete_version("brain-1")
    assert not store.release("brain-1").exists()
    assert "brain-1" in store.versions(), "otherwise the erasure would never be resumed"
    store.delete_version("brain-1")
    assert "brain-1" not in store.versions()
    assert not list((store.root / "releases").iterdir())


def test_folders_with_hospital_data_are_accessible_to_owner_only(store):
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in store.root.iterdir()}
    assert {name for name, mode in modes.items() if mode & 0o077 == 0} == {
        "uploads", "inbox", "withdrawn", "blobs", "versions", "released", "seen", "denials", "overview", "post",
        "agents",
    }  # fmt: skip


def test_erase_version_raises_if_removal_fails(store):
    store.version("brain-1").write_text("no folder")
    with pytest.raises(NotADirectoryError):
        store.delete_version("brain-1")


def test_erase_blob_removes_file_and_tolerates_missing_one(store):
    store.delete_blob("north", "sha256:" + "0" * 64)
    blob = store.blob("north", "sha256:" + "0" * 64)
    blob.parent.mkdir(parents=True)
    blob.write_bytes(b"x")
    store.delete_blob("north", "sha256:" + "0" * 64)
    assert not blob.exists()


def test_remove_leftovers_deletes_only_the_jobs_temporary_files(store):
    store.write_version("brain-1", {})
    evaluations = store.version("brain-1") / "evaluations"
    evaluations.mkdir()
    being_written = evaluations / ".south.json.x7_abcde.tmp"
    being_written.write_bytes(b"half")
    (store.version("brain-1") / ".weights.safetensors.x7_abcde.tmp").write_bytes(b"half")
    store.remove_leftovers("brain-1")
    assert sorted(path.name for path in store.version("brain-1").iterdir()) == ["evaluations", "version.json"]
    assert being_written.exists(), "the receiver may be writing it while the job runs"


def test_policy_symlink_points_to_release_and_is_not_listed_as_version(store):
    for name in ("brain-1", "brain-2", "skin"):
        store.release(name).mkdir()
    store.link_releases({"brain": "brain-1", "skin": "brain-2"})
    assert store.release("brain").readlink().name == "brain-1"
    assert not store.release("skin").is_symlink(), "a version has that name"
    store.link_releases({"brain": "brain-2"})
    assert store.release("brain").readlink().name == "brain-2"
    assert store.versions() == {"brain-1", "brain-2", "skin"}
    store.link_releases({})
    assert not store.release("brain").is_symlink()


def test_read_only_store_keeps_a_damaged_evaluation(tmp_path):
    store = Store(tmp_path / "store")
    file = store.version("brain-1") / "evaluations" / "north.json"
    file.parent.mkdir(parents=True)
    file.write_text("{")
    assert Store(store.root, read_only=True).load_evaluations("brain-1") == {}
    assert file.exists()
    assert store.load_evaluations("brain-1") == {}
    assert not file.exists()
