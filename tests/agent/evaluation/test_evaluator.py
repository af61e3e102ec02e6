"""Federated evaluation at a hospital: what the agent uploads, and what its settings forbid."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from agent.evaluation.evaluator import ReleaseEvaluator, statistics_to_upload
from agent.settings import PrivacySettings
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import Entry, read_ledger
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT
from datavector.backbones.factory import build_model, load_weights
from datavector.data import DecodedImages, ImageRecord
from datavector.evaluation.patient_counts import PatientFlow, evaluate_logits
from datavector.head.nested_statistics import without_padding
from datavector.head.ridge import compute_feature_statistics
from datavector.labels import Classes
from datavector.release.graph.ood import OodDetector
from datavector.training.inference import ModelOutputs, run_inference
from datavector.wire.causes import Cause
from datavector.wire.names import PollResponse
from datavector.wire.poll_reply import PollReply
from tests.agent.conftest import BACKBONE_ID, VERSION, AggregatorWithVector
from tests.datavector.training.samples import noisy_colours

VALIDATION = noisy_colours(9, 2)
REFERENCE_SET = {"images": {"red": 9, "green": 9}}


@pytest.fixture
def evaluate(aggregator: AggregatorWithVector, train_set: DecodedImages, tmp_path: Path) -> Callable[..., str]:
    """A function that runs north's evaluation and returns its log message, `evaluate(offer, max_per_day=1)`."""
    state = StateFolder(tmp_path)
    state.ledger = aggregator.client.ledger

    def run(
        offer: PollResponse,
        *,
        validation: DecodedImages = VALIDATION,
        training: DecodedImages = train_set,
        announced: Sequence[int] = (9, 9, 8),
        max_per_day: int = 24,
        base: BaseModelFolder = aggregator.base,
        **settings: Any,
    ) -> str:
        images = {"train": training, "val": validation}
        records = [replace(record, split=split) for split, part in images.items() for record in part.records]
        evaluator = ReleaseEvaluator(
            settings=PrivacySettings(**{"min_class_size": 3, **settings}),
            max_per_day=max_per_day,
            client=aggregator.client,
            state=state,
            base=base,
            vector=aggregator.vector,
            announced=announced,
            load_images=images.__getitem__,
            held_out="val",
            device=torch.device("cpu"),
            records=records,
        )
        poll = PollReply.from_message(offer)
        if evaluator.skip_reason(poll):
            return "enough"
        message = evaluator.evaluate(poll, tmp_path / "visit")
        assert list((tmp_path / "visit").glob("*")) == [], "the weights are removed"
        return message

    return run


def evaluation_entries(aggregator: AggregatorWithVector) -> list[Entry]:
    return [entry for entry in read_ledger(aggregator.client.ledger.path) if entry.what == "visit"]


def test_evaluation_uploads_held_out_confusion_and_projected_training_statistics(aggregator, evaluate, train_set):
    message = evaluate(aggregator.release())
    assert message.startswith("feature statistics accepted: its sums make the next version's head")
    store = aggregator.receiver.store
    network = build_model(aggregator.base)
    load_weights(network, aggregator.base, store.weights(VERSION))
    expected = run_inference(network, aggregator.base, VALIDATION.images).confusion(VALIDATION.labels)
    np.testing.assert_array_equal(store.load_evaluations(VERSION)["north"].counts.confusion, expected)
    features = (
        run_inference(network, aggregator.base, train_set.images).features.numpy()
        @ store.load_projection(BACKBONE_ID).T
    )
    statistics = compute_feature_statistics(features, train_set.labels, 3)
    uploaded = store.load_feature_statistics(BACKBONE_ID, "north")
    for kind in ("counts", "sums", "second"):
        np.testing.assert_allclose(getattr(uploaded, kind), getattr(statistics, kind), rtol=1e-4, atol=1e-5)
    assert np.abs(statistics.sums).max() > 0.01


def test_uploaded_histograms_have_noise_that_a_repeated_evaluation_does_not_redraw(aggregator, evaluate):
    offer = aggregator.release()
    evaluate(offer)
    evaluate(offer)
    first, second = (entry.payload["validation"]["scores"] for entry in evaluation_entries(aggregator) if entry.payload)
    network = build_model(aggregator.base)
    load_weights(network, aggregator.base, aggregator.receiver.store.weights(VERSION))
    exact = evaluate_logits(VALIDATION.labels, run_inference(network, aggregator.base, VALIDATION.images).logits)
    assert first == second != [str(count) for count in exact.scores.ravel()]


def test_ledger_records_every_uploaded_value(aggregator, evaluate):
    evaluate(aggregator.release())
    sending, sent = evaluation_entries(aggregator)
    assert (sending.state, sending.version, sending.base) == ("sending", VERSION, aggregator.base.digest)
    assert (sent.state, sent.sha256, sent.payload) == ("sent", sending.sha256, None)
    assert set(sending.payload) == {"version", "validation", "sums", "touched", "patients", "patientIds"}
    assert sum(map(int, sending.payload["validation"]["images"])) == len(VALIDATION)
    assert [int(count) for count in sending.payload["sums"]["counts"]] == [9, 9, 8]
    assert (
        sending.payload["sums"]["second"]
        == aggregator.receiver.store.load_feature_statistics(BACKBONE_ID, "north").second.ravel().tolist()
    )


@pytest.mark.parametrize(("identified", "expected"), [(0, "none"), (9, "some"), (35, "all")])
def test_patient_ids_of_training_and_held_out_images_are_reported(
    aggregator, evaluate, train_set, identified, expected
):
    records = [*VALIDATION.records, *train_set.records]
    records[:identified] = [replace(record, group=f"p{index}") for index, record in enumerate(records[:identified])]
    validation = replace(VALIDATION, records=tuple(records[:9]))
    evaluate(aggregator.release(), validation=validation, training=replace(train_set, records=tuple(records[9:])))
    assert aggregator.receiver.store.load_evaluations(VERSION)["north"].patient_ids == expected


def test_patient_flow_counts_a_patient_with_several_labels_once(aggregator, evaluate):
    records = tuple(replace(record, group=f"p{index // 3}") for index, record in enumerate(VALIDATION.records))
    evaluate(aggregator.release(), validation=replace(VALIDATION, records=records))
    evaluation = aggregator.receiver.store.load_evaluations(VERSION)["north"]
    assert (evaluation.counts.patients, evaluation.people, evaluation.flow.held_out) == (9, 3, 3)


def test_ood_patients_are_counted_separately_from_confusion_matrix(aggregator, evaluate):
    offer = aggregator.release()
    network = build_model(aggregator.base)
    load_weights(network, aggregator.base, aggregator.receiver.store.weights(VERSION))
    outputs = run_inference(network, aggregator.base, VALIDATION.images)
    norms = np.linalg.norm(outputs.features.numpy(), axis=1)
    is_ood = norms > np.sort(norms)[-3]
    empty = np.empty((0, aggregator.base.features), FLOAT)
    offer.familiar = OodDetector(empty[:0].sum(axis=0), empty, float(np.sort(norms)[-3:-1].mean() ** -2)).pack()
    evaluate(offer, min_class_size=3)
    counts = aggregator.receiver.store.load_evaluations(VERSION)["north"].counts
    labels = VALIDATION.labels.numpy()
    assert counts.ood_patients.tolist() == np.bincount(labels[is_ood], minlength=3).tolist()
    in_distribution = ~is_ood
    np.testing.assert_array_equal(
        counts.confusion,
        replace(outputs, logits=outputs.logits[in_distribution]).confusion(VALIDATION.labels[in_distribution]),
    )
    assert aggregator.receiver.store.load_evaluations(VERSION)["north"].flow == PatientFlow(
        training=27, held_out=9, left_out=0
    )


def test_detector_of_a_block_is_hidden_from_older_agents_and_refused_if_the_network_lacks_it(aggregator, evaluate):
    zeros = np.zeros((1, aggregator.base.features), FLOAT)
    for block in (0, 4):  # a version is rebuilt after an upgrade
        aggregator.receiver.store.save_ood_detector(VERSION, OodDetector(zeros[0], zeros, 1, block))
    offer = aggregator.release()
    assert (offer.familiar, offer.block_detector.block) == (b"", 4)
    assert "detector is damaged" in refusal_reason(aggregator, evaluate(offer))


@pytest.mark.parametrize("is_provisional", [True, False])
def test_local_page_states_the_limits_of_the_release(aggregator, evaluate, tmp_path, is_provisional):
    label = aggregator.base.classes[0]
    offer = aggregator.release()
    offer.provisional = is_provisional
    offer.untrained.extend([label, "no class of ours"])
    evaluate(offer)
    page = StateFolder(tmp_path).page.read_text()
    assert ("This model is provisional" in page) == is_provisional
    assert f"never predicts {label}, for lack" in page


def test_corrupt_ood_detector_is_refused(aggregator, evaluate):
    offer = aggregator.release()
    offer.familiar = b"1234567"
    assert refusal_reason(aggregator, evaluate(offer)).startswith(
        "the release's out-of-distribution detector is damaged"
    )


def test_small_class_is_excluded_from_feature_statistics(aggregator, evaluate):
    evaluate(aggregator.release(dimensions=2), min_class_size=9)
    assert aggregator.receiver.store.load_feature_statistics(BACKBONE_ID, "north").counts.tolist() == [9, 9, 0]


def test_no_evaluation_results_are_sent_if_all_held_out_classes_are_small(aggregator, evaluate):
    message = evaluate(aggregator.release(dimensions=0), min_class_size=4)
    assert message == "nothing new; no evaluation results are sent, as no class has 4 held-out patients"
    assert set(evaluation_entries(aggregator)[0].payload) == {"version"}


@pytest.mark.parametrize(("kept", "counted"), [([0, 3, 6, 9, 1, 4, 7, 2, 5], 9), ([0, 3, 6, 9, 1, 4], 4)])
def test_rare_class_patients_are_pooled_or_reported_as_left_out(aggregator, evaluate, kept, counted):
    images = noisy_colours(12, 2)
    records = tuple(images.records[image] for image in kept)
    evaluate(
        aggregator.release(),
        min_class_size=4,
        validation=DecodedImages(images.images[kept], images.labels[kept], records, ()),
    )
    evaluation = aggregator.receiver.store.load_evaluations(VERSION)["north"]
    assert (evaluation.counts.patients, evaluation.counts.confusion.sum()) == (counted, 4)
    left_out = 0 if counted == len(kept) else 4
    assert evaluation.flow == PatientFlow(training=28, held_out=counted + left_out, left_out=left_out), (
        "26 and 2 are rounded up"
    )


def test_unannounced_class_is_excluded_from_feature_statistics(aggregator, evaluate):
    evaluate(aggregator.release(dimensions=2), announced=(9, 0, 8), min_class_size=1)
    assert aggregator.receiver.store.load_feature_statistics(BACKBONE_ID, "north").counts.tolist() == [9, 0, 8]


def test_aggregator_requests_only_dimensions_that_hospital_may_send(aggregator):
    offer = aggregator.release(dimensions=6)
    assert (
        offer.directions == aggregator.receiver.store.load_projection(BACKBONE_ID)[:2].tobytes()
    )  # 26 images allow two


@pytest.mark.parametrize(
    ("settings", "allowed"), [({}, 2), ({"min_images_per_dimension": 1}, 2), ({"min_images_per_dimension": 20}, 1)]
)
def test_dimensions_beyond_limit_are_padding_even_if_requested(aggregator, evaluate, settings, allowed):
    offer = aggregator.release(dimensions=6)
    evaluate(with_projection(offer, aggregator.receiver.store.load_projection(BACKBONE_ID)), **settings)
    sent = evaluation_entries(aggregator)[0].payload["sums"]
    sums = np.reshape(sent["sums"], (3, 6))  # the shape that older aggregators require
    second = np.reshape(sent["second"], (6, 6))
    assert sums[:, :allowed].all()
    assert not sums[:, allowed:].any()
    np.testing.assert_array_equal(second[allowed:], second[-1, -1] * np.eye(6)[allowed:])


@pytest.mark.parametrize(("reference", "allowed"), [(REFERENCE_SET, 1), ({}, 2)], ids=["reference set", "none"])
def test_aggregator_accepts_statistics_that_are_limited_by_patients(
    aggregator, evaluate, train_set, reference, allowed
):
    records = tuple(replace(record, group=f"p{index // 2}") for index, record in enumerate(train_set.records))
    base = replace(aggregator.base, reference_summary=reference)
    evaluate(aggregator.release(), training=replace(train_set, records=records), base=base)
    stored = aggregator.receiver.store.load_feature_statistics(BACKBONE_ID, "north")
    assert (stored.dimensions, without_padding(stored).dimensions) == (2, allowed)
    assert stored.counts.tolist() == [9, 9, 8]


def sent_dimensions(base: BaseModelFolder, records: Sequence[ImageRecord], labels: np.ndarray) -> int:
    """Count the dimensions without padding, if an aggregator with a reference set asks for twelve."""
    case_sizes = (2,) * len(records) if base.classes.is_case_level else ()
    features = torch.randn(sum(case_sizes) or len(records), 12, generator=torch.Generator().manual_seed(0))
    logits = features[:, : len(base.classes)]
    statistics = statistics_to_upload(
        ModelOutputs(logits, features, logits),
        DecodedImages(torch.empty(0), torch.from_numpy(labels), tuple(records), (), case_sizes),
        np.eye(12, dtype=FLOAT),
        replace(base, reference_summary=REFERENCE_SET),
        np.ones(len(base.classes), dtype=np.bool_),
        PrivacySettings(),
    )
    assert statistics is not None
    return without_padding(statistics).dimensions


def records_of(patients: Sequence[object]) -> list[ImageRecord]:
    return [ImageRecord(Path(f"{index}.png"), (), group=str(patient)) for index, patient in enumerate(patients)]


@pytest.mark.parametrize(
    ("records", "allowed"),
    [
        pytest.param(records_of([index % 23 for index in range(348)]), 2, id="23 patients"),
        pytest.param(records_of([""] * 348), 9, id="no IDs"),
        pytest.param(records_of(["a"] * 313 + [""] * 35), 3, id="some IDs"),
        pytest.param([ImageRecord(Path(f"{n % 23}.mp4"), (), frame=n + 1) for n in range(348)], 2, id="23 clips"),
    ],
)
def test_limit_on_dimensions_counts_patients(base, records, allowed):
    assert sent_dimensions(base, records, np.arange(348) % 3) == allowed


@pytest.mark.parametrize(
    ("classes", "labels"),
    [
        pytest.param(Classes(("a", "b", "c"), max_images=2), np.arange(348) % 3, id="cases"),
        pytest.param(
            Classes(("no a", "a", "no b", "b"), is_multilabel=True),
            np.arange(348)[:, None] // [1, 2] % 2,
            id="findings",
        ),
    ],
)
def test_patient_with_several_cases_or_findings_counts_once(base, classes, labels):
    assert sent_dimensions(replace(base, classes=classes), records_of(np.arange(348) % 23), labels) == 2


def test_patients_of_suppressed_class_do_not_count_for_dimensions(base):
    patients = np.arange(144) // 4  # 36 would allow three dimensions
    assert sent_dimensions(base, records_of(patients), np.where(patients < 4, 2, patients % 2)) == 2


def test_no_feature_statistics_if_too_few_images_for_one_dimension(aggregator, evaluate):
    assert evaluate(aggregator.release(), min_images_per_dimension=27) == "results for 9 images accepted"
    assert set(evaluation_entries(aggregator)[0].payload) == {
        "version",
        "validation",
        "touched",
        "patients",
        "patientIds",
    }


def test_only_feature_statistics_are_sent_without_held_out_images(aggregator, evaluate, train_set):
    empty = DecodedImages(train_set.images[:0], train_set.labels[:0], (), ())
    message = evaluate(aggregator.release(), validation=empty)
    assert message.startswith(
        "feature statistics accepted: its sums make the next version's head, with another hospital's; "
        "no evaluation results are sent"
    )
    assert set(evaluation_entries(aggregator)[0].payload) == {"version", "sums"}


def test_weights_download_resumes_and_stale_partial_file_is_removed(aggregator, evaluate, tmp_path):
    offer = aggregator.release()
    content = aggregator.receiver.store.weights(VERSION).read_bytes()
    (tmp_path / "visit").mkdir()
    for sha256, partial in {"0" * 64: b"old", offer.weights.sha256: content[:-1000]}.items():
        (tmp_path / "visit" / f".weights.safetensors.{sha256[:16]}.part").write_bytes(partial)
    evaluate(offer)
    assert aggregator.receiver.metric("fetched_bytes_total") == 1000


# --- Refused releases -----------------------------------------------------------------------------------------


def refusal_reason(aggregator: AggregatorWithVector, message: str) -> str:
    """Check that only a refusal was uploaded, and return its reason."""
    payload = evaluation_entries(aggregator)[-2].payload
    assert set(payload) == {"version", "refusal"}
    assert payload["refusal"] in tuple(Cause)
    return re.fullmatch(r"not evaluated: (.*); told the aggregator so \(noted\)", message)[1]


@pytest.mark.parametrize(
    ("scales", "reason"),
    [
        (
            {"weights": 11},
            r"its weights are 11 times as far from the base model as this hospital's own, and .* allows 10",
        ),
        ({"statistics": 12}, "its BatchNorm statistics are 12 times as far"),
        ({"weights": np.nan}, "its weights are nan times as far"),
    ],
)
def test_release_far_from_base_model_is_refused_without_inference(aggregator, evaluate, scales, reason, monkeypatch):
    monkeypatch.setattr("agent.evaluation.evaluator.run_inference", pytest.fail)
    assert re.match(reason, refusal_reason(aggregator, evaluate(aggregator.release(**scales))))


def with_projection(offer: PollResponse, projection: np.ndarray) -> PollResponse:
    offer.directions = projection.astype(FLOAT).tobytes()
    return offer


def test_non_orthonormal_projection_is_refused(aggregator, evaluate):
    """A very long projection vector would reveal single images."""
    offer = aggregator.release()
    projection = aggregator.receiver.store.load_projection(BACKBONE_ID)
    for wrong in (1.01 * projection, projection[[0, 0]], np.nan * projection):
        assert refusal_reason(aggregator, evaluate(with_projection(offer, wrong))).startswith(
            "its projection is not orthonormal"
        )


def test_projection_with_wrong_feature_count_is_refused(aggregator, evaluate):
    reason = refusal_reason(aggregator, evaluate(with_projection(aggregator.release(), np.eye(3, 7))))
    assert reason.startswith("its projection does not match this base model's features")


def test_release_of_another_base_model_is_refused(aggregator, evaluate):
    offer = aggregator.release()
    offer.base_digest = f"sha256:{'0' * 64}"
    assert refusal_reason(aggregator, evaluate(offer)).startswith("it is of another base model")


def test_daily_evaluation_limit_is_enforced_and_excludes_refusals(aggregator, evaluate):
    offer = aggregator.release()
    evaluate(offer, max_per_day=1)
    assert evaluate(offer, max_per_day=1) == "enough"
    offer.base_digest = f"sha256:{'0' * 64}"
    refusal_reason(aggregator, evaluate(offer, max_per_day=2))
    assert evaluate(offer, max_per_day=2) != "enough", "refusals do not count"
