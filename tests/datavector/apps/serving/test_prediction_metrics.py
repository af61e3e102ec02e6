"""The metrics of predictions count every route, and show no single result."""

from io import BytesIO
from urllib.request import urlopen

import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http
from PIL import Image
from prometheus_client.parser import text_string_to_metric_families

from datavector.apps.serving.prediction_metrics import PredictionMetrics
from datavector.inference.outcome import FAILED, ResultOutcome, study_outcome
from devcluster.ports import free_port
from tests.datavector.apps.serving.page_requests import form, get
from tests.datavector.inference.edited_releases import learn, notice_bright
from tests.datavector.release.samples import CLASSES

POSITIVE = ResultOutcome("classified", {"a": "positive"}, 0.55)
NEGATIVE = ResultOutcome("classified", {"a": "negative"}, 0.25)
REFUSED = ResultOutcome("out_of_distribution", ood_score=3)


@pytest.fixture
def metrics() -> PredictionMetrics:
    metrics = PredictionMetrics()
    for name in ("brain", "knee"):
        metrics.track(name, f"{name}-1", ["a"])
    return metrics


def total(families, **labels: str) -> float:
    samples = (sample for family in families for sample in family.samples)
    return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())


def test_all_metrics_move_together_with_every_20th_request(metrics):
    changes = []
    for number in range(1, 42):
        before = metrics.collect()
        metrics.count("brain-1", "v2_http", [POSITIVE] * 30)
        changes += [number for old, new in zip(before, metrics.collect(), strict=True) if old != new]
    assert changes == [20, 20, 20, 40, 40, 40]
    assert [total(metrics.collect(), le=bound) for bound in ("0.5", "0.6", "+Inf")] == [0, 1200, 1200]
    assert not [sample for family in metrics.collect() for sample in family.samples if sample.name.endswith("_sum")]


@pytest.mark.parametrize(
    ("version", "route", "outcome"),
    [("knee-1", "pacs", NEGATIVE), ("brain-1", "http", NEGATIVE), ("brain-1", "pacs", FAILED)],
)
def test_requests_that_can_be_told_apart_do_not_publish_a_single_result(metrics, version, route, outcome):
    metrics.count("brain-1", "pacs", [POSITIVE])
    for _ in range(20):
        metrics.count(version, route, [outcome])
    assert (total(metrics.collect(), status=outcome.status), total(metrics.collect(), decision="positive")) == (20, 0)


def test_reload_keeps_the_counts_and_a_new_version_publishes_no_remainder(metrics):
    for _ in range(21):
        metrics.count("brain-1", "http", [REFUSED])
        metrics.track("brain", "brain-1", ["a"])
    assert total(metrics.collect(), status=REFUSED.status) == 20
    metrics.track("brain", "brain-2", ["a"])
    metrics.count("brain-1", "http", [REFUSED])
    assert total(metrics.collect()) == 0


def test_study_has_its_most_alarming_decision_unless_half_is_refused():
    assert study_outcome([NEGATIVE, POSITIVE, REFUSED]) == POSITIVE
    assert study_outcome([POSITIVE, REFUSED]).status == REFUSED.status


def test_server_counts_each_route_but_no_copies_for_heat_maps(serve, make_release, tmp_path):
    release = learn(notice_bright(make_release("brain-1"), tmp_path / "release"), {"specificity90": 0})
    port = free_port()
    server = serve(release, "--web", "--grpc=127.0.0.1:0", f"--metrics-port={port}")
    images = np.stack([np.full((16, 16, 3), grey, np.uint8) for grey in (40, 250)])
    dark, bright = files = BytesIO(), BytesIO()
    for pixels, file in zip(images, files, strict=True):
        Image.fromarray(pixels).save(file, "PNG")
    assert server.request("/api/v1/predict", b"no image").status == 400
    for number in range(20):
        server.request("/api/v1/predict", bright.getvalue())
        get(f"{server.url}/classify", form(image=dark.getvalue(), where="" if number else "yes"))
    for protocol, address in (
        (tritonclient.http, server.url.removeprefix("http://")),
        (tritonclient.grpc, server.grpc),
    ):
        tensor = protocol.InferInput("images", images.shape, "UINT8")
        tensor.set_data_from_numpy(images)
        with protocol.InferenceServerClient(address) as client:
            for _ in range(20):
                client.infer("brain", [tensor])
    with urlopen(f"http://127.0.0.1:{port}/metrics") as reply:
        families = [*text_string_to_metric_families(reply.read().decode())]
    expected = {"http": [0, 20, 1], "web": [20, 0, 0], "v2_http": [20, 20, 0], "v2_grpc": [20, 20, 0]}
    statuses = "classified", "out_of_distribution", "failed"
    assert {
        route: [total(families, route=route, status=status) for status in statuses] for route in expected
    } == expected
    assert total(families, decision="positive", **{"class": CLASSES[0]}) == 60
    assert [total(families, version="brain-1", le=bound) for bound in ("1.0", "+Inf")] == [60, 120]
