"""While results come and go, every reader gets a whole release, and a finished one gives the same decisions."""

import json
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import onnxruntime
import pytest
from PIL import Image

from agent.releases import watch
from agent.releases.download import verify_download
from agent.runtime import open_agent
from agent.settings import AgentSettings, Tls
from aggregator.control.publishing import finalise_release
from aggregator.control.reconciler import Reconciler
from aggregator.control.status.decision_notices import describe_missing_decisions
from aggregator.embedded.main import open_registry
from aggregator.store.backup import BackupRepository, restore, save
from aggregator.store.files import RESTORED_MARKER, Store
from aggregator.store.fixed_thresholds import threshold_files
from datavector import export_release, load_release
from datavector.errors import ReleaseError
from datavector.evaluation.patient_counts import PatientEvaluation
from datavector.inference.predict import Model
from datavector.release import DESCRIPTION_FILE, MODEL_FILE, REPORT_FILE
from datavector.release.lineage import read_description, released_thresholds
from datavector.release.ood_threshold import BEYOND_LIMITS
from datavector.release.verify import verify_release
from datavector.utils.clock import utc_now
from datavector.wire.evaluation_reports import write_evaluation
from datavector.wire.names import EvaluationReport
from tests.aggregator.images import evaluate_locally, reference, synthetic_images, with_shared_head
from tests.aggregator.receiver.evaluating_hospital import Hospital
from tests.datavector.apps.serving.conftest import serving
from tests.integration.processes import until
from tests.peers.serving import InProcessJobRunner, Serving, make_base, policy_for_base

OOD_NEEDS = {"north": 1.06, "south": 1.2, "west": 1.3}
WITHOUT_RESERVE = shutil.ignore_patterns("reserve")


class Study:
    """North and south have finished a model. West has contributed nothing."""

    def __init__(self, receiver: Serving, hospitals: list[Hospital]) -> None:
        self.receiver = receiver
        self.link = receiver.store.root / "releases" / "small"
        north, south, self.west = self.hospitals = hospitals
        receiver.registry.set_policies([policy_for_base(north.base, generations={"most": 0})])
        receiver.publish()
        for hospital in (north, south):
            hospital.send()
        self.version = receiver.release().name
        north.evaluate_release()
        receiver.reconcile()
        self.interim_thresholds = released_thresholds(self.link)
        save(str(north.folder / "early-backups"), receiver.store.root, keep_days=1)
        self.interim_model = (self.link / MODEL_FILE).read_bytes()
        south.evaluate_release()
        self.unfinished = shutil.copytree(receiver.store.root, north.folder / "unfinished", True, WITHOUT_RESERVE)
        assert not receiver.release().status.is_interim

    def validate(self, *, swaps_labels: bool = False) -> None:
        """Have west send the results of its images, which are brighter."""
        images, labels = synthetic_images(200, 7, shift=20)
        weights = self.receiver.store.weights(self.version)
        report = EvaluationReport(version=self.version)
        results = evaluate_locally(self.west.base, weights, images, 1 - labels if swaps_labels else labels)
        write_evaluation(report, PatientEvaluation(results, ood_need=self.west.ood_need))
        self.west.tell(report)

    @property
    def events(self) -> list[Callable[[], object]]:
        """A wrong external evaluation, the corrected one, and its withdrawal."""
        return [partial(self.validate, swaps_labels=True), self.validate, self.west.client.withdraw]


@pytest.fixture
def study(start_receiver, connect, tmp_path, monkeypatch) -> Study:
    monkeypatch.setattr("datavector.release.graph.ood_self_test.MIN_FLAGGED_SHARE", 0)  # this network sees only colours
    base = with_shared_head(make_base(tmp_path / "base", reference=reference()))
    receiver = start_receiver(base)
    needs = enumerate(OOD_NEEDS.items())
    return Study(
        receiver,
        [Hospital(connect(receiver.address, name), base, tmp_path, seed, need) for seed, (name, need) in needs],
    )


@pytest.fixture
def ca(authority: Path) -> Path:
    return authority / "ca.crt"


@pytest.fixture
def follow(study, authority, ca, tmp_path, monkeypatch) -> Iterator[Callable[[], bool]]:
    """One poll of `release fetch --watch`, for the folder `served`."""
    monkeypatch.setattr("signal.signal", lambda *_: None)  # this process keeps its own handlers
    tls = Tls(certificate=authority / "serving.crt", key=authority / "serving.key", ca=ca)
    (tmp_path / "served").mkdir()
    settings = AgentSettings(aggregator=study.receiver.address, state=tmp_path / "state", tls=tls)
    with open_agent(settings, reading=True) as agent:
        poll = partial(watch._poll, agent, tmp_path / "served", partial(verify_download, ca=ca), None, newest=False)
        assert poll()
        yield poll


@contextmanager
def before_each_write(action: Callable[[], object]) -> Iterator[None]:
    """Call `action` wherever a kill of this thread would leave other files behind."""
    thread = threading.current_thread()
    is_acting = False

    def observed(write):
        def act_and_write(*arguments, **options):
            nonlocal is_acting
            if threading.current_thread() is thread and not is_acting:
                is_acting = True
                action()
                is_acting = False
            return write(*arguments, **options)

        return act_and_write

    names = ("link", "symlink", "rename", "replace", "unlink", "rmdir")
    with patch.multiple(os, **{name: observed(getattr(os, name)) for name in names}):
        yield


def reconcile(store: Store) -> None:
    """Run the first round of an aggregator that has started."""
    with closing(open_registry(store.root)) as registry:
        Reconciler(store, registry, InProcessJobRunner(store.root)).reconcile()


def reported(release: Path) -> dict[str, bool]:
    """Return the hospitals in a release's report, each with whether its results contradict the model."""
    hospitals = read_description(release)["evaluation"]["hospitals"]
    return {name: bool(metrics["contradicted"]) for name, metrics in hospitals.items()}


def ood_threshold(study: Study, model: Path) -> float:
    """Measure by how much a model file's detector is more lenient than the interim model's."""
    images = {"images": synthetic_images(2, 0)[0]}
    sessions = (onnxruntime.InferenceSession(file) for file in (study.interim_model, model))
    before, after = (session.run([session.get_outputs()[-1].name], images)[0] for session in sessions)
    (threshold,) = {round(float(ratio), 3) for ratio in (before / after).ravel()}
    return threshold


def decisions_of_export(file: Path, images: np.ndarray) -> list[dict[str, str]]:
    """Decide as the manual's client does."""
    session = onnxruntime.InferenceSession(file, providers=["CPUExecutionProvider"])
    thresholds = json.loads(session.get_modelmeta().custom_metadata_map["thresholds"])

    def decide(probability: float, limits: dict[str, float]) -> str:
        reached = [name for name, limit in limits.items() if probability >= limit]
        return "positive" if "specificity90" in reached else "indeterminate" if reached else "negative"

    return [
        {}
        if score >= 1
        else {label: decide(probabilities[index], thresholds[label]) for index, label in enumerate(thresholds)}
        for probabilities, score in zip(*session.run(["probabilities", "ood_score"], {"images": images}), strict=True)
    ]


def decisions_in(result: dict) -> dict[str, str]:
    return {entry["label"]: entry["decision"] for entry in result.get("classes", ())}


def test_finished_version_decides_alike_on_every_route_whatever_results_come_or_go(study, ca, tmp_path):
    images, _ = synthetic_images(30, 99)
    files = [tmp_path / f"{number}.png" for number in range(len(images))]
    for pixels, file in zip(images, files, strict=True):
        Image.fromarray(pixels).save(file)

    def decide(store: Store) -> list[dict[str, str]]:
        link = store.root / "releases" / "small"
        export_release(link, tmp_path / "model.onnx", ca=ca)
        with serving(store.root) as server:
            until(lambda: server.request("/api/v1/predict", files[0].read_bytes()).status == 200, "the model")
            by_server = [decisions_in(server.request("/api/v1/predict", file.read_bytes()).content) for file in files]
        by_python = [*map(decisions_in, load_release(link, ca=ca).classify(files))]
        assert by_server == by_python == decisions_of_export(tmp_path / "model.onnx", images)
        return by_server

    store = study.receiver.store
    fixed = decide(store)
    assert {decision for result in fixed for decision in result.values()} == {"negative", "indeterminate", "positive"}
    for event, of_west in zip(study.events, (True, False, None), strict=True):
        save(str(tmp_path / "backups"), store.root, keep_days=1)
        event()
        study.receiver.reconcile()
        assert reported(study.link).get("west") is of_west
        assert decide(store) == fixed

    restore(str(tmp_path / "backups"), tmp_path / "restored", at=None, if_empty=False)
    (tmp_path / "restored" / RESTORED_MARKER).unlink()
    restored = Store(tmp_path / "restored", signing=store.signing)
    reconcile(restored)
    assert decide(restored) == fixed


def test_contributors_set_the_detectors_threshold_for_good(study, follow, ca, tmp_path):
    assert study.west.client.poll().detector.threshold == 1.2
    for event in (lambda: None, *study.events):
        event()
        study.receiver.reconcile()
        follow()
        export_release(study.link, tmp_path / "model.onnx", ca=ca)
        files = (study.link / MODEL_FILE, tmp_path / "served/current" / MODEL_FILE, tmp_path / "model.onnx")
        assert [ood_threshold(study, file) for file in files] == [1.2] * 3
    assert verify_release(study.link, ca).ok


def test_aggregator_that_is_killed_while_it_fixes_the_threshold_recovers(study, ca, tmp_path):
    signing = study.receiver.store.signing
    killed: list[Path] = []

    def copy_store() -> None:
        killed.append(shutil.copytree(study.unfinished, tmp_path / f"killed-{len(killed)}", True, WITHOUT_RESERVE))

    with patch("aggregator.control.reconciler.ensure_reserve"):
        with before_each_write(copy_store):
            reconcile(Store(study.unfinished, signing=signing))
        links = [root / "releases" / "small" for root in killed]
        assert {ood_threshold(study, link / MODEL_FILE) for link in links} == {1, 1.2}
        for root, link in zip(killed, links, strict=True):
            reconcile(Store(root, signing=signing))
            assert Model.open(link, ca).is_interim is False, root.name
            assert ood_threshold(study, link / MODEL_FILE) == 1.2, root.name


def test_model_with_a_fixed_threshold_is_not_signed_again_after_another_change(study):
    model = study.link / MODEL_FILE
    model.write_bytes(model.read_bytes().replace(b"medical device", b"medical Device"))
    with pytest.raises(ReleaseError):
        finalise_release(study.receiver.release(), study.receiver.store, about={"purpose": "another"})


def test_status_and_report_name_the_hospital_that_needs_more_and_sets_nothing(request, monkeypatch):
    monkeypatch.setitem(OOD_NEEDS, "south", 3)
    study = request.getfixturevalue("study")
    receiver = study.receiver
    assert ood_threshold(study, study.link / MODEL_FILE) == 1.06
    (line,) = describe_missing_decisions(receiver.store, receiver.registry.policies(), [receiver.release()])
    assert f"south {BEYOND_LIMITS}" in line
    assert f"south {BEYOND_LIMITS}" in (study.link / REPORT_FILE).read_text()


def test_reader_in_a_loop_never_fails_while_results_come_and_go(study, follow, ca, tmp_path):
    links = (study.link, tmp_path / "served" / "current")
    fixed = Model.open(study.link, ca).thresholds
    is_over = threading.Event()

    def read() -> None:
        for link in links:
            assert Model.open(link, ca).thresholds == fixed

    def read_in_a_loop() -> None:
        while not is_over.is_set():
            read()

    with ThreadPoolExecutor(1) as pool:
        reader = pool.submit(read_in_a_loop)
        try:
            for event in study.events:
                event()
                with before_each_write(read):
                    study.receiver.reconcile()
                    assert follow()
        finally:
            is_over.set()
        reader.result()
    assert reported(links[1]).keys() == {"north", "south"}


@pytest.mark.parametrize("event", ["evaluation", "withdrawal"])
def test_aggregator_that_is_killed_at_any_write_leaves_a_whole_release_and_recovers(study, ca, tmp_path, event):
    store = study.receiver.store
    fixed = Model.open(study.link, ca).thresholds
    study.validate()
    if event == "withdrawal":
        study.receiver.reconcile()
        study.west.client.withdraw()
    killed: list[Path] = []

    def copy_store() -> None:
        killed.append(shutil.copytree(store.root, tmp_path / f"killed-{len(killed)}", True, WITHOUT_RESERVE))

    with before_each_write(copy_store):
        study.receiver.reconcile()
    assert len(killed) > 10
    for root in killed:
        link = root / "releases" / "small"
        assert Model.open(link, ca).thresholds == fixed, root.name
        with patch("aggregator.control.reconciler.ensure_reserve"):
            reconcile(Store(root, signing=store.signing))
        assert (Model.open(link, ca).thresholds, reported(link)) == (fixed, reported(study.link)), root.name


def test_watch_that_was_killed_before_switching_its_link_switches_it(study, follow, tmp_path):
    study.validate()
    study.receiver.reconcile()
    with patch.object(watch, "link_newest_state"):
        follow()
    assert [follow(), follow()] == [True, False]
    assert "west" in reported(tmp_path / "served" / "current")


def test_withdrawn_results_leave_the_disk_with_the_replaced_states(study, ca, monkeypatch):
    for event in study.events:
        event()
        study.receiver.reconcile()
    monkeypatch.setattr("datavector.release.states.GRACE_NS", 0)
    study.receiver.reconcile()
    assert [path.parent for path in study.link.parent.rglob(DESCRIPTION_FILE)] == [study.link.resolve()]
    assert verify_release(study.link, ca).ok


def test_saved_status_that_changes_nothing_in_the_release_builds_no_state(study):
    before = study.link.resolve()
    version = study.receiver.release()
    assert finalise_release(version, study.receiver.store) == version
    assert study.receiver.store.release(version.name) == before


def test_outdated_status_does_not_make_a_finished_release_interim(study):
    finalise_release(study.receiver.release().with_status(is_interim=True), study.receiver.store)
    assert read_description(study.receiver.store.release(study.version))["interim"] is False


def test_version_that_is_built_again_has_its_thresholds(study, ca):
    fixed = released_thresholds(study.link)
    study.receiver.store.delete_version(study.version)
    for hospital in study.hospitals[:2]:
        study.receiver.reconcile()
        hospital.client.poll()
    assert study.receiver.release().name == study.version
    assert (Model.open(study.link, ca).thresholds, reported(study.link)) == (fixed, {})
    assert ood_threshold(study, study.link / MODEL_FILE) == study.hospitals[0].client.poll().detector.threshold == 1.2
    study.hospitals[0].evaluate_release()
    study.receiver.reconcile()
    assert (released_thresholds(study.link), reported(study.link)) == (fixed, {"north": False})


def test_backup_of_the_interim_version_gets_the_thresholds_of_a_later_backup(study, tmp_path, monkeypatch):
    store, before = study.receiver.store, utc_now()
    monkeypatch.setattr("aggregator.store.backup.utc_now", lambda: before + timedelta(minutes=1))
    save(str(tmp_path / "early-backups"), store.root, keep_days=1)
    restore(str(tmp_path / "early-backups"), tmp_path / "restored", at=before, if_empty=False)
    restored = Store(tmp_path / "restored", signing=store.signing)
    assert released_thresholds(restored.release(study.version)) == study.interim_thresholds
    reconcile(restored)
    release = restored.release(study.version)
    assert released_thresholds(release) == released_thresholds(study.link) != study.interim_thresholds
    assert reported(release) == {"north": False}
    assert ood_threshold(study, release / MODEL_FILE) == 1.2


def test_revocation_deletes_the_thresholds_in_the_store_and_in_backups(study, tmp_path):
    root, backups = study.receiver.store.root, BackupRepository(str(tmp_path / "early-backups"))
    (path,) = (str(file.relative_to(root)) for file in threshold_files(root).values())
    assert path in backups.save(root, keep=timedelta(days=1)).files
    study.hospitals[0].client.withdraw()
    study.receiver.reconcile()
    backups.save(root, keep=timedelta(days=1))
    assert not threshold_files(root)
    assert not any(path in backups.read(name).files for name in backups.names())
