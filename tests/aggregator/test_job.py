"""The merge job: the release that it builds from vectors, its screening, its exit codes and its errors."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from aggregator.control.job_runner import EXIT_TRANSIENT
from aggregator.control.planning.merges import new_version
from aggregator.job import build_version, main
from aggregator.resources.vector import DataVector, Training
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder
from datavector.artifacts.vector import open_vector
from datavector.inference.predict import Model
from datavector.release.lineage import read_description
from datavector.release.verify import verify_release
from datavector.utils.fs import sha256_file
from tests.aggregator.images import reference, synthetic_images, with_shared_head
from tests.aggregator.samples import policy
from tests.datavector.artifacts.retired import retire
from tests.datavector.merge.helpers import read_tensors
from tests.datavector.release.samples import release_multilabel
from tests.peers.serving import make_base, write_graph

HOSPITALS = ("north", "south", "east")
HEAD = {"head.weight", "head.bias"}

Prepare = Callable[..., ModelVersion]


@pytest.fixture(scope="session")
def reference_base(tmp_path_factory: pytest.TempPathFactory) -> BaseModelFolder:
    """A base model with a reference set, whose images are darker than the hospitals'."""
    return with_shared_head(make_base(tmp_path_factory.mktemp("taught"), reference=reference(shift=-30)))


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "store")


def write_version(
    store: Store, base: BaseModelFolder, *vectors: DataVector, start: ModelVersion | None = None
) -> ModelVersion:
    store.import_base(base.path)
    version = new_version(policy(base=base.digest, method="scaled-sum", together=1), base, vectors, start)
    store.write_version(version.name, version.dump())
    return version


@pytest.fixture
def prepare(deliver) -> Prepare:
    """Return a function that stores hospitals' vectors, and their version: `prepare(store, base, "north", "south")`."""
    return lambda store, base, *names: write_version(
        store, base, *(deliver(store, base, name) for name in names or HOSPITALS)
    )


def with_spec(vector: DataVector, **fields: object) -> DataVector:
    return vector.model_copy(update={"spec": vector.spec.model_copy(update=fields)})


def swapped_head(base: BaseModelFolder) -> dict[str, np.ndarray]:
    """Return the head that training on swapped labels would reach."""
    with base.open() as file:
        return {name: file.read(name)[::-1] for name in HEAD}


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


def test_only_the_release_has_the_adapted_head(store, prepare, reference_base):
    version = prepare(store, reference_base)
    build_version(store, version.name)
    layout = reference_base.trainable_layout
    start, released = (read_tensors(path(version.name), layout) for path in (store.start_weights, store.weights))
    assert {name for name in start if not np.array_equal(start[name], released[name])} == HEAD
    for name, values in start.items():
        deltas = []
        for entry in version.spec.inputs:
            with open_vector(store.blob(entry.hospital, entry.digest), reference_base) as vector:
                deltas.append(vector.read(name))
        with reference_base.open() as pretrained:
            expected = pretrained.read(name) + sum(deltas) / (3 if name in HEAD else np.sqrt(3))
        np.testing.assert_allclose(values, expected, atol=1e-6)


def test_retrained_vectors_are_added_to_the_weights_with_the_shared_head(store, prepare, deliver, reference_base):
    first = prepare(store, reference_base, "north")
    build_version(store, first.name)
    retrained = with_spec(deliver(store, reference_base, "north", sequence=2), start=first.name, generation=1)
    second = write_version(store, reference_base, retrained, start=first)
    assert build_version(store, second.name)["outliers"] == {}
    layout = reference_base.trainable_layout
    before, after = (read_tensors(store.start_weights(version.name), layout) for version in (first, second))
    with open_vector(store.blob("north", retrained.spec.artifact.digest), reference_base) as vector:
        np.testing.assert_allclose(after["head.weight"], before["head.weight"] + vector.read("head.weight"), atol=1e-6)


def test_release_records_what_each_hospital_announced(store, deliver, tmp_path):
    base = BaseModelFolder.load(release_multilabel(tmp_path, {}).with_name("base"))
    training = Training(epochs=3, steps=21, learning_rate=2e-5, noise=0.08)
    north = with_spec(deliver(store, base, "north"), class_counts=(60, 40, 0, 0), training=training)
    south = with_spec(deliver(store, base, "south"), class_counts=(0, 0, 60, 20), training=None)
    version = write_version(store, base, north, south)
    build_version(store, version.name)
    assert verify_release(store.release(version.name)).ok
    description = read_description(store.release(version.name))
    assert description["trainingCounts"] == {"north": [[60, 40], [0, 0]], "south": [[0, 0], [60, 20]]}
    assert {entry["hospital"]: entry.get("training") for entry in description["inputs"]} == {
        "north": {"epochs": 3, "steps": 21, "learningRate": 2e-5, "noise": 0.08},
        "south": None,
    }


def test_merged_head_is_released_without_reference_set(store, prepare, small_base):
    version = prepare(store, small_base)
    report = build_version(store, version.name)
    assert verify_release(store.release(version.name)).ok
    assert (report["head"]["kind"], report["evaluation"]["site"]) == ("merged", None)
    assert store.weights(version.name).read_bytes() == store.start_weights(version.name).read_bytes()


def test_release_bytes_are_independent_of_input_order(tmp_path, prepare, reference_base):
    models = []
    for number, order in enumerate((HOSPITALS, HOSPITALS[::-1])):
        store = Store(tmp_path / str(number))
        build_version(store, name := prepare(store, reference_base, *order).name)
        models.append((name, (store.release(name) / "1/model.onnx").read_bytes()))
    assert models[0] == models[1]


# --- Screening ------------------------------------------------------------------------------------------------


def test_outsized_vector_is_reported_although_the_release_fails(store, deliver, reference_base):
    honest = [deliver(store, reference_base, name) for name in ("north", "south")]
    outsized = deliver(store, reference_base, "east", tuned={"mix.bias": np.full(8, -1e9, np.float32)})
    report = build_version(store, write_version(store, reference_base, *honest, outsized).name)
    assert report["outliers"].keys() == {outsized.name}
    assert "times the median of 3 vectors" in report["outliers"][outsized.name]
    assert "failure" in report


@pytest.mark.parametrize(("rate_factor", "is_outsized"), [(1, True), (6, False)])
def test_vector_may_be_longer_if_its_hospital_announced_a_faster_training(
    store, deliver, small_base, rate_factor, is_outsized
):
    others = [deliver(store, small_base, name) for name in ("north", "south")]
    usual = deliver(store, small_base, "east")
    with small_base.open() as base, open_vector(store.blob("east", usual.spec.artifact.digest), small_base) as delta:
        tuned = {name: base.read(name) + 4 * delta.read(name) for name in delta.layout.by_name}
    recipe = small_base.recipe
    training = Training(
        epochs=recipe.epochs,
        steps=recipe.expected_steps(usual.spec.sample_count),
        learning_rate=rate_factor * recipe.learning_rate,
        noise=recipe.noise,
    )
    long = with_spec(deliver(store, small_base, "east", tuned=tuned), training=training)
    report = build_version(store, write_version(store, small_base, *others, long).name)
    assert list(report["outliers"]) == [long.name] * is_outsized


def test_first_vector_with_swapped_labels_is_reported_with_its_pair(store, deliver, reference_base):
    north = deliver(store, reference_base, "north")
    south = deliver(store, reference_base, "south", tuned=swapped_head(reference_base))
    version = write_version(store, reference_base, north, south)
    outliers = build_version(store, version.name)["outliers"]
    assert outliers.keys() == {south.name}
    assert "labels 'a' and 'b' seem swapped" in outliers[south.name]
    assert not list(store.version(version.name).glob("trial*"))


def test_vector_that_has_been_released_is_not_tested_for_swaps_again(store, deliver, reference_base):
    accepted = deliver(store, reference_base, "south", tuned=swapped_head(reference_base))
    first = write_version(store, reference_base, accepted)
    store.record_release(first.spec.backbone_id, first.added_vectors)
    second = write_version(store, reference_base, accepted, deliver(store, reference_base, "north"))
    assert build_version(store, second.name)["outliers"] == {}


@pytest.mark.parametrize("generation", [0, 1])
def test_vector_that_degrades_previous_model_is_reported_as_outlier(
    store, prepare, deliver, reference_base, generation
):
    """South joins north's model, or retrains from it."""
    first = prepare(store, reference_base, "north")
    build_version(store, first.name)
    store.record_release(first.spec.backbone_id, first.added_vectors)
    harmful = deliver(store, reference_base, "south", tuned={"mix.bias": np.full(8, -1e3, np.float32)})
    if generation:
        second = write_version(store, reference_base, with_spec(harmful, start=first.name, generation=1), start=first)
    else:
        second = write_version(store, reference_base, deliver(store, reference_base, "north"), harmful)
    ((name, reason),) = build_version(store, second.name)["outliers"].items()
    assert name == harmful.name
    assert re.fullmatch(
        r"with this vector, reference images of (a are classified as b|b are classified as a), .* 50% instead of \d+%",
        reason,
    )
    assert not list(store.version(second.name).glob("trial*"))


# --- Running it again -----------------------------------------------------------------------------------------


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


def test_nothing_is_merged_for_a_retired_base_model(store, deliver, run_job, tmp_path):
    base = retire(make_base(tmp_path / "old"))
    write_graph(base)
    version = write_version(store, base, deliver(store, base, "north"))
    code, stderr = run_job(version)
    assert (code, "datavector base upgrade" in stderr) == (1, True)
    assert not store.start_weights(version.name).exists()


def test_missing_graph_is_transient_and_names_the_command(store, prepare, run_job, small_base):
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
