"""Federated evaluation at a hospital: what the agent uploads, and what its settings forbid."""

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch

from agent.consent.answers import Answers
from agent.evaluation.evaluator import ReleaseEvaluator
from agent.settings import PrivacySettings
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import Entry, read_ledger
from aggregator.resources.version import ModelVersion
from datavector.artifacts.safetensors_io import FLOAT
from datavector.backbones.factory import build_model, load_weights
from datavector.data import DecodedImages
from datavector.evaluation.patient_counts import PatientFlow, evaluate_logits
from datavector.personalisation.advice import advise
from datavector.release.graph.ood import OodDetector
from datavector.release.ood_threshold import BEYOND_LIMITS, POSSIBLE_CAUSES
from datavector.training.inference import run_inference
from datavector.utils.fs import sha256_file
from datavector.wire.causes import Cause
from datavector.wire.names import PollResponse
from datavector.wire.poll_reply import PollReply
from datavector.wire.upload_chunks import MAX_MESSAGE_BYTES
from tests.agent.conftest import VERSION, AggregatorWithVector
from tests.datavector.training.samples import noisy_colours

VALIDATION = noisy_colours(9, 2)
HELD_OUT = noisy_colours(30, 2)


@pytest.fixture
def evaluate(
    aggregator: AggregatorWithVector, train_set: DecodedImages, tuned: Path, tmp_path: Path
) -> Callable[..., str]:
    """A function that runs north's evaluation and returns its log message, `evaluate(offer, max_per_day=1)`."""
    state = StateFolder(tmp_path)
    state.ledger = aggregator.client.ledger
    state.tuned_weights = tuned

    def run(
        offer: PollResponse,
        *,
        validation: DecodedImages = VALIDATION,
        training: DecodedImages = train_set,
        max_per_day: int = 24,
        held_out: str = "val",
        own_vector: str = "",
        **settings: Any,
    ) -> str:
        images = {"train": training, held_out: validation}
        records = [replace(record, split=split) for split, part in images.items() for record in part.records]
        evaluator = ReleaseEvaluator(
            settings=PrivacySettings(**{"min_class_size": 3, **settings}),
            max_per_day=max_per_day,
            client=aggregator.client,
            state=state,
            base=aggregator.base,
            own_model=tuned,
            own_vector=own_vector or sha256_file(aggregator.vector),
            max_merges=4,
            announced=(9, 9, 8),
            load_images=images.__getitem__,
            held_out=held_out,
            device=torch.device("cpu"),
            records=records,
        )
        poll = PollReply.from_message(offer)
        if evaluator.skip_reason(poll):
            return "enough"
        message = evaluator.evaluate(poll)
        assert list((tmp_path / "visit").glob("*")) == [], "the weights are removed"
        return message

    return run


def evaluation_entries(aggregator: AggregatorWithVector) -> list[Entry]:
    return [entry for entry in read_ledger(aggregator.client.ledger.path) if entry.what == "visit"]


def test_evaluation_uploads_held_out_confusion(aggregator, evaluate):
    message = evaluate(aggregator.release())
    assert message == "results for 9 images accepted"
    store = aggregator.receiver.store
    network = build_model(aggregator.base)
    load_weights(network, aggregator.base, store.weights(VERSION))
    expected = run_inference(network, aggregator.base, VALIDATION.images).confusion(VALIDATION.labels)
    np.testing.assert_array_equal(store.load_evaluations(VERSION)["north"].counts.confusion, expected)


def test_uploaded_histograms_have_noise_that_a_repeated_evaluation_does_not_redraw(aggregator, evaluate):
    offer = aggregator.release()
    evaluate(offer)
    evaluate(offer)
    first, second = (entry.payload["validation"]["scores"] for entry in evaluation_entries(aggregator) if entry.payload)
    network = build_model(aggregator.base)
    load_weights(network, aggregator.base, aggregator.receiver.store.weights(VERSION))
    exact = evaluate_logits(VALIDATION.labels, run_inference(network, aggregator.base, VALIDATION.images).logits)
    assert first == second != [str(count) for count in exact.scores.ravel()]


def test_own_model_is_reported_until_an_image_is_excluded(aggregator, evaluate, tmp_path):
    evaluate(aggregator.release(), validation=noisy_colours(30, 2), held_out="test")
    baseline = aggregator.receiver.store.load_evaluations(VERSION)["north"].baseline
    assert 0 < baseline.auroc == evaluation_entries(aggregator)[0].payload["baseline"]["auroc"]

    state = StateFolder(tmp_path)
    state.ledger = aggregator.client.ledger
    answers = Answers(state)
    assert not answers.is_own_model_closed(sha256_file(aggregator.vector))
    answers.close()
    assert answers.is_own_model_closed(sha256_file(aggregator.vector))
    with state.ledger.sending("vector", to="", bytes=1, sha256="a later training's"):
        pass
    assert not answers.is_own_model_closed("a later training's")


@pytest.mark.parametrize("obstacle", [{"send_baseline": False}, {"held_out": "val"}, {"own_vector": "never sent"}])
def test_results_are_sent_without_the_own_model(aggregator, evaluate, obstacle):
    evaluate(aggregator.release(), **{"validation": noisy_colours(30, 2), "held_out": "test", **obstacle})
    payload = evaluation_entries(aggregator)[0].payload
    assert ("validation" in payload, "baseline" in payload) == (True, False)


def test_ledger_records_every_uploaded_value(aggregator, evaluate):
    evaluate(aggregator.release())
    sending, sent = evaluation_entries(aggregator)
    assert (sending.state, sending.version, sending.base) == ("sending", VERSION, aggregator.base.digest)
    assert (sent.state, sent.sha256, sent.payload) == ("sent", sending.sha256, None)
    assert set(sending.payload) == {"version", "validation", "touched", "patients", "patientIds"}
    assert sum(map(int, sending.payload["validation"]["images"])) == len(VALIDATION)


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
    aggregator.release()
    network = build_model(aggregator.base)
    load_weights(network, aggregator.base, aggregator.receiver.store.weights(VERSION))
    outputs = run_inference(network, aggregator.base, VALIDATION.images)
    norms = np.linalg.norm(outputs.features.numpy(), axis=1)
    is_ood = norms > np.sort(norms)[-3]
    empty = np.empty((0, aggregator.base.features), FLOAT)
    detector = OodDetector(empty[:0].sum(axis=0), empty, float(np.sort(norms)[-3:-1].mean() ** -2))
    aggregator.receiver.store.save_ood_detector(VERSION, detector)
    evaluate(aggregator.release(), min_class_size=3)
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


def test_detector_that_is_larger_than_a_message_is_downloaded(aggregator, evaluate):
    features = aggregator.base.features
    zeros = np.zeros((MAX_MESSAGE_BYTES // (4 * features) + 1, features), FLOAT)
    aggregator.receiver.store.save_ood_detector(VERSION, OodDetector(zeros[0], zeros, 0))
    evaluate(aggregator.release())
    assert aggregator.receiver.store.load_evaluations(VERSION)["north"].counts.ood_patients.tolist() == [0, 0, 0]


def test_report_that_is_too_large_is_declined(aggregator, evaluate, monkeypatch):
    offer = aggregator.release()
    monkeypatch.setattr("datavector.wire.upload_chunks.MAX_MESSAGE_BYTES", 400)
    assert refusal_reason(aggregator, evaluate(offer)).startswith("the report has")
    assert not aggregator.client.poll().version


def test_detector_of_a_block_is_refused_if_the_network_lacks_it(aggregator, evaluate):
    zeros = np.zeros((1, aggregator.base.features), FLOAT)
    for block in (0, 4):  # a version is rebuilt after an upgrade
        aggregator.receiver.store.save_ood_detector(VERSION, OodDetector(zeros[0], zeros, 1, block))
    offer = aggregator.release()
    assert offer.detector.block == 4
    assert "detector is damaged" in refusal_reason(aggregator, evaluate(offer))


@pytest.fixture
def offer_with_detector(aggregator) -> Callable[..., PollResponse]:
    """Offer an interim version whose detector gives the images in HELD_OUT this median score."""

    def offer(median: float) -> PollResponse:
        aggregator.release()
        store = aggregator.receiver.store
        network = build_model(aggregator.base)
        load_weights(network, aggregator.base, store.weights(VERSION))
        features = run_inference(network, aggregator.base, HELD_OUT.images).features.numpy()
        mean = features.mean(axis=0) + 3 * features.std(axis=0)
        scale = median**2 / np.median(((features - mean) ** 2).sum(axis=1))
        store.save_ood_detector(VERSION, OodDetector(mean, 0 * mean[None], scale, limits=(0.8, 1.4)))
        version = aggregator.receiver.registry.by_name(ModelVersion)[VERSION]
        aggregator.receiver.registry.save(version.with_status(is_interim=True))
        aggregator.receiver.publish()
        return aggregator.client.poll()

    return offer


def test_contributor_reports_its_need_and_counts_the_images_within_it(
    aggregator, evaluate, offer_with_detector, tmp_path
):
    offer = offer_with_detector(0.95)
    evaluate(offer, validation=HELD_OUT)
    results = aggregator.receiver.store.load_evaluations(VERSION)["north"]
    assert 1 < results.ood_need <= 1.4
    assert results.counts.ood_patients.sum() <= 1
    assert evaluation_entries(aggregator)[0].payload["oodNeedPercent"] == round(100 * results.ood_need)
    assert POSSIBLE_CAUSES not in StateFolder(tmp_path).page.read_text()

    offer.detector.threshold = 0.95  # as once it is fixed
    evaluate(offer, validation=HELD_OUT)
    payload = evaluation_entries(aggregator)[2].payload
    assert (sum(map(int, payload["validation"]["refused"])), "oodNeedPercent" in payload) == (15, False)
    assert POSSIBLE_CAUSES in StateFolder(tmp_path).page.read_text()


def test_hospital_that_needs_more_is_told_so_and_counts_within_the_provisional_threshold(
    aggregator, evaluate, offer_with_detector, tmp_path
):
    evaluate(offer_with_detector(1.1), validation=HELD_OUT)
    results = aggregator.receiver.store.load_evaluations(VERSION)["north"]
    assert results.ood_need > 1.4
    assert results.counts.ood_patients.sum() > 15
    assert BEYOND_LIMITS in StateFolder(tmp_path).page.read_text()


@pytest.mark.parametrize("obstacle", [{"validation": noisy_colours(19, 2)}, {"min_class_size": 11}])
def test_no_need_is_sent_of_few_patients_or_without_results(aggregator, evaluate, offer_with_detector, obstacle):
    evaluate(offer_with_detector(0.9), **{"validation": HELD_OUT, **obstacle})
    assert "oodNeedPercent" not in evaluation_entries(aggregator)[0].payload


def test_local_page_states_the_limits_of_the_release(aggregator, evaluate, tmp_path):
    label = aggregator.base.classes[0]
    offer = aggregator.release()
    offer.untrained.extend([label, "no class of ours"])
    evaluate(offer)
    page = StateFolder(tmp_path).page.read_text()
    assert f"never predicts {label}, for lack" in page


def test_corrupt_ood_detector_is_refused(aggregator, evaluate):
    aggregator.release()
    (aggregator.receiver.store.version(VERSION) / "familiar").write_bytes(b"1234567")
    offer = aggregator.release()
    assert refusal_reason(aggregator, evaluate(offer)).startswith(
        "the release's out-of-distribution detector is damaged"
    )


def test_no_evaluation_results_are_sent_if_all_held_out_classes_are_small(aggregator, evaluate):
    message = evaluate(aggregator.release(), min_class_size=4)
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


def test_only_the_version_is_sent_without_held_out_images(aggregator, evaluate, train_set):
    empty = DecodedImages(train_set.images[:0], train_set.labels[:0], (), ())
    message = evaluate(aggregator.release(), validation=empty)
    assert "no evaluation results are sent" in message
    assert set(evaluation_entries(aggregator)[0].payload) == {"version"}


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
        ({"weights": np.nan}, "its weights are nan times as far"),
    ],
)
def test_release_far_from_base_model_is_refused_without_inference(aggregator, evaluate, scales, reason, monkeypatch):
    monkeypatch.setattr("agent.evaluation.evaluator.run_inference", pytest.fail)
    assert re.match(reason, refusal_reason(aggregator, evaluate(aggregator.release(**scales))))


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


def test_agents_page_heeds_the_policys_critical_class(aggregator, evaluate):
    aggregator.release()
    (policy,) = aggregator.receiver.records.policies()
    spec = policy.spec.model_copy(update={"about": policy.spec.about.model_copy(update={"critical": "BRIGHT"})})
    aggregator.receiver.registry.restore([policy.model_copy(update={"spec": spec})])
    aggregator.receiver.publish()
    with patch("agent.evaluation.model_comparison.advise", wraps=advise) as spy:
        evaluate(aggregator.client.poll())
    assert spy.call_args.kwargs["critical"] == "bright"
