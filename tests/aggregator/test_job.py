"""The merge job: the release that it builds from vectors and feature statistics, its exit codes and its errors."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from aggregator.control.job_runner import EXIT_TRANSIENT
from aggregator.control.planning.policy_state import PolicyState
from aggregator.job import build_version, main
from aggregator.pipeline.head_refit import fit_head
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store
from datavector.artifacts.base_model import (
    BASE_GRAPH_FILE,
    REFERENCE_ACTIVATIONS_FILE,
    BaseModelFolder,
    Input,
    is_batchnorm_statistic,
    save_base,
)
from datavector.artifacts.reference_images import save_reference
from datavector.artifacts.safetensors_io import TensorFile
from datavector.artifacts.training_recipe import CNN_RECIPE
from datavector.artifacts.vector import open_vector
from datavector.backbones.factory import build_model
from datavector.base_creation.trace_base_model import write_graph
from datavector.evaluation.classification import accuracy
from datavector.inference.predict import Model
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.lineage import read_description
from datavector.release.verify import verify_release
from datavector.utils.fs import sha256_file
from tests.aggregator.images import evaluate_locally, reference, simulate_evaluations, synthetic_images
from tests.aggregator.samples import policy
from tests.datavector.release.samples import release_multilabel
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.peers.serving import make_base

HOSPITALS = ("north", "south", "east")
HEAD = {"head.weight", "head.bias"}

Prepare = Callable[..., ModelVersion]


@pytest.fixture(scope="session")
def reference_base(tmp_path_factory: pytest.TempPathFactory) -> BaseModelFolder:
    """A base model with a reference set, whose images are darker than the hospitals'."""
    return make_base(
        tmp_path_factory.mktemp("taught"), name="taught", reference=reference(shift=-30), recipe=CNN_RECIPE
    )


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "store")


@pytest.fixture
def prepare(deliver) -> Prepare:
    """Return a function that stores hospitals' vectors, and the version built from them and any stored statistics.

    Usage: `prepare(store, base, "north", "south")`.
    """

    def write(
        store: Store, base: BaseModelFolder, *hospitals: str, method: str = "scaled-sum", far: str = ""
    ) -> ModelVersion:
        store.import_base(base.path)
        vectors = tuple(deliver(store, base, name, far=1e9 * (name == far)) for name in hospitals or HOSPITALS)
        feature_statistics = {
            backbone: store.feature_statistics(backbone) for backbone in store.backbones_with_statistics()
        }
        state = PolicyState(
            policy(base=base.digest, method=method, together=1), base, vectors, feature_statistics=feature_statistics
        )
        version = state.desired_version
        store.write_version(version.name, version.dump())
        return version

    return write


def read_tensors(store: Store, base: BaseModelFolder, version: ModelVersion) -> dict[str, np.ndarray]:
    with TensorFile(store.weights(version.name), base.layout) as file:
        return {spec.name: file.read(spec.name) for spec in base.layout.tensors}


# --- From vectors to a release --------------------------------------------------------------------------------


def test_job_builds_verified_release_from_vectors(store, prepare, reference_base):
    version = prepare(store, reference_base)
    report = build_version(store, version.name)
    assert verify_release(store.release(version.name)).ok
    assert (report["head"]["kind"], report["head"]["images"], report["outliers"]) == ("site", 64, {})
    assert report["evaluation"]["site"]["images"] == 16
    assert report["evaluation"]["site"]["balancedAccuracy"] > 0.7
    assert report["weights_sha256"] == sha256_file(store.weights(version.name))


def test_release_has_ood_output_only_with_reference_set(store, prepare, reference_base, small_base, monkeypatch):
    monkeypatch.setattr("datavector.release.graph.ood_self_test.MIN_FLAGGED_SHARE", 0)  # this network sees only colours
    version = prepare(store, reference_base)
    no_reference = prepare(store, small_base, "north", "south")
    build_version(store, version.name)
    session = Model.open(store.release(version.name), None).session
    lesions, _ = synthetic_images(40, 2, shift=-30)
    magenta = np.full((3, 50, 70, 3), (255, 0, 255), np.uint8)
    in_distribution, out_of_distribution = (
        session.run(["unfamiliar"], {"images": images})[0] for images in (lesions, magenta)
    )
    assert np.mean(in_distribution < 1) > 0.8
    assert (out_of_distribution >= 1).all()
    build_version(store, no_reference.name)
    outputs = Model.open(store.release(no_reference.name), None).session.get_outputs()
    assert [output.name for output in outputs] == ["logits", "probabilities"], "there is no reference set"


def test_backbone_is_scaled_sum_and_batchnorm_statistics_are_pooled(store, prepare, reference_base):
    version = prepare(store, reference_base)
    build_version(store, version.name)
    actual = read_tensors(store, reference_base, version)
    local_models = []
    with reference_base.open() as pretrained:
        before = {spec.name: pretrained.read(spec.name).astype("f8") for spec in reference_base.layout.tensors}
    for entry in version.spec.inputs:
        with open_vector(store.blob(entry.hospital, entry.digest), reference_base) as vector:
            local_models.append({name: values + vector.read(name) for name, values in before.items()})
    for name, values in before.items():
        if not is_batchnorm_statistic(name) and name not in HEAD:
            expected = values + sum(local[name] - values for local in local_models) / np.sqrt(3)
            np.testing.assert_allclose(actual[name], expected, atol=1e-6)
    means = np.stack([local["bn0.running_mean"] for local in local_models])
    variances = np.stack([local["bn0.running_var"] for local in local_models])
    np.testing.assert_allclose(actual["bn0.running_mean"], means.mean(axis=0), rtol=1e-6)
    np.testing.assert_allclose(actual["bn0.running_var"], variances.mean(axis=0) + means.var(axis=0), rtol=1e-6)


def test_multilabel_release_records_label_counts_per_hospital(store, deliver, tmp_path):
    base = BaseModelFolder.load(release_multilabel(tmp_path, {}).with_name("base"))
    class_counts = {"north": (60, 40, 0, 0), "south": (0, 0, 60, 20)}
    store.import_base(base.path)
    sent = {name: deliver(store, base, name) for name in class_counts}
    vectors = tuple(
        vector.model_copy(update={"spec": vector.spec.model_copy(update={"class_counts": class_counts[name]})})
        for name, vector in sent.items()
    )
    version = PolicyState(policy(base=base.digest), base, vectors).desired_version
    store.write_version(version.name, version.dump())
    build_version(store, version.name)
    assert verify_release(release := store.release(version.name)).ok
    assert read_description(release)["trainingCounts"] == {"north": [[60, 40], [0, 0]], "south": [[0, 0], [60, 20]]}


def test_frozen_layer_activations_of_reference_set_are_computed_once(store, prepare, monkeypatch, tmp_path):
    register_tiny_dinov2(monkeypatch)
    base = small_base(tmp_path / "base", tuple("abcde"), blocks=2)
    reference_set = reference()  # three classes lack images
    base = base.with_weights(tmp_path / "taught", {}, reference_summary={"images": {"a": 32, "b": 32}})
    larger = replace(reference_set, images=reference_set.images.repeat(6, axis=1).repeat(6, axis=2)[:, :42, :42])
    save_reference(base.path, larger)
    write_graph(base, build_model(base))
    first = prepare(store, base, "north", "south", method="mean")
    report = build_version(store, first.name)
    assert verify_release(store.release(first.name)).ok
    assert report["head"]["kind"] == "site"
    assert store.weights(first.name).stat().st_size == base.trainable_layout.size < base.layout.size
    cache = store.base(base.digest).path / REFERENCE_ACTIVATIONS_FILE
    features = [extract_features(base, store.weights(first.name), inputs) for inputs in (larger.images, np.load(cache))]
    np.testing.assert_allclose(*features, atol=0.01)
    monkeypatch.setattr("aggregator.pipeline.reference_set.embed", pytest.fail)
    build_version(store, prepare(store, base, "north", "east", method="mean").name)


def test_vector_with_extreme_batchnorm_statistics_is_reported_as_outlier(store, prepare, reference_base):
    report = build_version(store, prepare(store, reference_base, "north", "south", "east", far="east").name)
    ((name, reason),) = report["outliers"].items()
    assert name.startswith("east-")
    assert "BatchNorm statistics is" in reason
    assert "failure" in report


@pytest.mark.parametrize(("others", "generation"), [(("north",), 0), (("north", "south"), 1)])
def test_vector_that_degrades_previous_model_is_reported_as_outlier(
    store, prepare, deliver, reference_base, others, generation
):
    """South joins the other hospitals' model, or retrains from a model that contains it."""
    first = prepare(store, reference_base, *others)
    build_version(store, first.name)
    store.record_release(first.spec.backbone_id, first.added_vectors)
    existing = [deliver(store, reference_base, name) for name in others]
    harmful = deliver(store, reference_base, "south", sequence=2, far=1e9)
    if generation:
        retrained = {"start": first.name, "generation": 1}
        harmful = harmful.model_copy(update={"spec": harmful.spec.model_copy(update=retrained)})
    ready = first.with_phase(Phase.READY, now=utc_now(), ready_at=utc_now())
    base = replace(reference_base, trained=("blocks",))
    merge_policy = policy(base=base.digest, method=first.spec.method.name, together=1)
    second = PolicyState(merge_policy, base, (*existing, harmful), (ready,)).desired_version
    assert (second.spec.generation, harmful.name in second.added_vectors) == (generation, True)
    store.write_version(second.name, second.dump())
    ((name, reason),) = build_version(store, second.name)["outliers"].items()
    assert name == harmful.name
    assert re.fullmatch(
        r"with this vector, reference images of (a are classified as b|b are classified as a), .* 50% instead of \d+%",
        reason,
    )
    assert not list(store.version(second.name).glob("trial*"))


def test_merged_head_is_released_without_reference_set(store, prepare, small_base):
    version = prepare(store, small_base)
    report = build_version(store, version.name)
    assert verify_release(store.release(version.name)).ok
    assert (report["head"]["kind"], report["evaluation"]["site"]) == ("merged", None)
    assert report["head"]["note"] == "the aggregator has no reference set with at least two classes"


@pytest.mark.parametrize("base", ["reference_base", "small_base"])
def test_feature_statistics_change_only_the_head_and_improve_accuracy(store, prepare, base, request):
    base = request.getfixturevalue(base)
    first = prepare(store, base)
    build_version(store, first.name)
    simulate_evaluations(store, base, first, "north", "south")
    second = prepare(store, base)
    report = build_version(store, second.name)
    weights = report["head"].pop("hospitals")
    assert weights["north"] == weights["south"] <= 0.5
    assert report["head"] == {"kind": "hospitals", "images": 200, "note": ""}
    before, after = (read_tensors(store, base, version) for version in (first, second))
    assert {name for name in before if not np.array_equal(before[name], after[name])} == HEAD
    images, labels = synthetic_images(200, 99)

    def accuracy_of(version: ModelVersion) -> float:
        results, _ = evaluate_locally(
            base, store.weights(version.name), store.load_projection(version.spec.backbone_id), images, labels
        )
        return accuracy(results.confusion)

    assert accuracy_of(second) > max(accuracy_of(first), 0.7)


def test_statistics_with_swapped_labels_are_excluded_with_note(store, prepare, reference_base):
    first = prepare(store, reference_base)
    build_version(store, first.name)
    simulate_evaluations(store, reference_base, first, *HOSPITALS, liar="south")
    report = build_version(store, prepare(store, reference_base).name)
    assert set(report["head"]["hospitals"]) == {"east", "north"}
    note = r"the feature statistics of south are excluded: its images of \w+ look like the reference images of \w+"
    assert re.fullmatch(note, report["head"]["note"])


def test_single_class_statistics_leave_head_unchanged(store, prepare, small_base):
    first = prepare(store, small_base)
    build_version(store, first.name)
    simulate_evaluations(store, small_base, first, "north", "south", classes=1)
    second = prepare(store, small_base)
    assert build_version(store, second.name)["head"]["note"] == "the hospitals' feature statistics cover only one class"
    assert store.weights(second.name).read_bytes() == store.weights(first.name).read_bytes()


def test_model_without_linear_head_is_not_refitted(tmp_path):
    base = save_base(
        tmp_path, name="headless", architecture="handmade", classes=("a", "b"), input=Input(8, (0.5,) * 3, (0.5,) * 3),
        head_seed=0, pretrained="", tensors={"last.weight": np.ones((2, 5), dtype=np.float32)}, recipe=CNN_RECIPE,
    )  # fmt: skip
    refit = fit_head(base, tmp_path / "weights", [], [], {})
    assert (refit.head, refit.report.kind, refit.held_out_results) == ({}, "merged", None)
    assert len(refit.projection) == 0


def test_release_bytes_are_independent_of_input_order(tmp_path, prepare, reference_base):
    results = []
    for number, order in enumerate((HOSPITALS, HOSPITALS[::-1])):
        store = Store(tmp_path / str(number))
        build_version(store, (first := prepare(store, reference_base, *order)).name)
        simulate_evaluations(store, reference_base, first, *HOSPITALS)
        for name in order:  # as if they had been uploaded in this order
            store.save_feature_statistics(
                first.spec.backbone_id, name, store.load_feature_statistics(first.spec.backbone_id, name)
            )
        build_version(store, (second := prepare(store, reference_base, *order)).name)
        models = [(store.release(version.name) / "1/model.onnx").read_bytes() for version in (first, second)]
        results.append((first.name, second.name, models))
    assert results[0] == results[1]
    assert results[0][2][0] != results[0][2][1]


def test_killed_job_rerun_gives_same_weights_and_cleans_up(store, prepare, small_base):
    version = prepare(store, small_base)
    build_version(store, version.name)
    expected = store.weights(version.name).read_bytes()
    (store.version(version.name) / "report.json").unlink()  # it was killed before it could report
    (store.version(version.name) / ".weights.safetensors.halfhalf.tmp").write_bytes(b"half")
    store.release(version.name).rename(store.release(version.name).with_name(f".{version.name}.partial"))
    build_version(store, version.name)
    assert store.weights(version.name).read_bytes() == expected
    assert verify_release(store.release(version.name)).ok
    assert list(store.version(version.name).glob(".*")) == []
    assert len(list((store.root / "releases").iterdir())) == 1


def test_finished_job_is_not_run_again(store, prepare, small_base):
    version = prepare(store, small_base)
    report = build_version(store, version.name)
    store.weights(version.name).unlink()
    assert build_version(store, version.name)["weights_sha256"] == report["weights_sha256"]
    assert not store.weights(version.name).exists()


# --- Exit codes and error messages ----------------------------------------------------------------------------


@pytest.fixture
def run_job(store, monkeypatch, capsys):
    """Return a function that runs a version's job in this process, and returns its exit code and stderr."""

    def call(version: ModelVersion) -> tuple[int, str]:
        monkeypatch.setattr(sys, "argv", ["job", str(store.root), version.name])
        with pytest.raises(SystemExit) as exit_info:
            main()
        return exit_info.value.code, capsys.readouterr().err

    return call


def test_job_fails_permanently_on_altered_blob_and_transiently_on_missing_blob(store, prepare, run_job, small_base):
    version = prepare(store, small_base)
    entry = version.spec.inputs[1]
    blob = store.blob(entry.hospital, entry.digest)
    content = blob.read_bytes()
    blob.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    assert run_job(version) == (
        1,
        f"the stored vector {entry.data_vector} is altered; "
        "restore the store's volume, or let the hospital train and send a new one\n",
    )
    blob.unlink()
    code, stderr = run_job(version)
    assert code == EXIT_TRANSIENT, "the hospital may send it again"
    assert stderr.startswith(f"the file of the vector {entry.data_vector} is lost")
    assert store.report(version.name) is None
    assert not store.weights(version.name).exists()


def test_unknown_merge_method_exits_2_and_suggests_valid_one(store, prepare, run_job, small_base):
    version = prepare(store, small_base)
    content = version.dump()
    content["spec"]["method"]["name"] = "meen"
    store.write_version(version.name, content)
    code, stderr = run_job(version)
    assert code == 2
    assert "mean" in stderr
    assert "Traceback" not in stderr


def test_missing_graph_without_torch_is_transient_and_names_the_command(
    store, prepare, run_job, small_base, monkeypatch
):
    monkeypatch.setitem(sys.modules, "torch", None)
    version = prepare(store, small_base)
    base = store.base(small_base.digest)
    (base.path / BASE_GRAPH_FILE).unlink()
    code, stderr = run_job(version)
    assert code == EXIT_TRANSIENT, "the graph may still be imported"
    assert f"has no {BASE_GRAPH_FILE}, which merges need; run `datavector base graph {base.path}`" in stderr
    assert "Traceback" not in stderr
    assert not store.release(version.name).exists()


def test_write_failure_exits_with_transient_code(store, prepare, run_job, small_base):
    version = prepare(store, small_base)
    store.weights(version.name).mkdir()  # blocks the rename
    code, stderr = run_job(version)
    assert code == EXIT_TRANSIENT
    assert "Traceback" not in stderr
    store.weights(version.name).rmdir()
    assert run_job(version) == (0, "")


def test_unexpected_exception_is_transient_and_prints_traceback(store, prepare, run_job, small_base):
    version = prepare(store, small_base)
    (store.version(version.name) / "version.json").write_text("{")
    code, stderr = run_job(version)
    assert code == EXIT_TRANSIENT
    assert "Traceback" in stderr
    assert stderr.splitlines()[-1].startswith("JSONDecodeError: ")


def test_job_exits_when_parent_closes_stdin(store, prepare, small_base):
    version = prepare(store, small_base)
    description = store.version(version.name) / "version.json"
    description.unlink()
    os.mkfifo(description)  # reading it blocks for ever
    with subprocess.Popen(
        [sys.executable, "-m", "aggregator.job", "--end-with-parent", str(store.root), version.name],
        stdin=subprocess.PIPE,
    ) as job:
        job.stdin.close()
        assert job.wait() == 1
    assert store.report(version.name) is None


def test_job_runs_without_torch(store, prepare, reference_base):
    version = prepare(store, reference_base)
    program = "import sys; sys.modules['torch'] = None; from aggregator.job import main; main()"  # blocks the import
    subprocess.run([sys.executable, "-c", program, str(store.root), version.name], check=True)
    assert verify_release(store.release(version.name)).ok
