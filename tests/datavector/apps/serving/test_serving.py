"""`datavector serve`, tested with third-party clients (curl and tritonclient) and through its components."""

import asyncio
import gzip
import json
import os
import resource
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from pathlib import Path
from threading import Event

import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http
import uvicorn
from PIL import Image
from starlette.responses import JSONResponse
from starlette.types import Message
from uvicorn.server import ServerState

from datavector.apps.serving import http, middleware
from datavector.apps.serving import memory_budget as memory
from datavector.apps.serving.auth import Tokens
from datavector.apps.serving.metrics import METRICS
from datavector.apps.serving.model_pool import ModelPool, ServedModel
from datavector.apps.serving.release_watcher import ReleaseWatcher
from datavector.apps.serving.request_files import as_file
from datavector.apps.serving.server import ServerOptions, check_addresses
from datavector.config import read_tls_path
from datavector.errors import NotReady, UnreadableData, UsageError
from datavector.inference.predict import Model
from datavector.release import CONFIRMATION_FILE, MODEL_FILE, SIGNATURE_FILE
from datavector.release.checksums import write_checksums
from datavector.release.graph.onnx_session import open_model
from datavector.status.overview import Overview, record_default_model
from datavector.utils.fs import replace_symlink
from tests.datavector.apps.serving.conftest import Response, Server
from tests.datavector.inference.edited_releases import learn, notice_bright
from tests.datavector.inference.raw_predictions import predict, probabilities_of
from tests.datavector.inference.sample_results import write_prevalence
from tests.datavector.release.samples import CLASSES, release_tiny
from tests.files.dicom import write_dicom


@pytest.fixture(scope="session")
def expected(make_release: Callable[[str], Path], image: Path) -> dict:
    """The prediction of `datavector predict` for the image."""
    (prediction,) = predict(make_release("brain-1"), [image])
    return {name: value for name, value in prediction.items() if name != "image"}


def test_curl_post_returns_prediction_as_one_json_line(server: Server, image: Path, expected: dict) -> None:
    response = subprocess.run(
        ["curl", "-s", "--data-binary", f"@{image}", f"{server.url}/api/v1/predict"], capture_output=True
    )
    assert probabilities_of(json.loads(response.stdout)) == expected["probabilities"]
    assert response.stdout.count(b"\n") == 1, "so that a shell loop prints JSON Lines"
    assert response.stdout.endswith(b"\n")


@pytest.mark.parametrize("option", ["-Fimage=@{}", "-T{}"])
def test_predict_accepts_multipart_form_and_put(server: Server, image: Path, expected: dict, option: str) -> None:
    command = ["curl", "-s", option.format(image), f"{server.url}/api/v1/predict"]
    assert (
        probabilities_of(json.loads(subprocess.run(command, capture_output=True).stdout)) == expected["probabilities"]
    )


@pytest.mark.parametrize("accept", ["application/json", "application/dicom"])
def test_several_files_for_an_image_level_model_get_400(server: Server, image: Path, accept: str) -> None:
    files = [f"-Ffile=@{image}", f"-Fother=@{image}"]
    command = ["curl", "-s", "-w%{http_code}", f"-HAccept: {accept}", *files, f"{server.url}/api/v1/predict"]
    body, status = subprocess.run(command, capture_output=True, text=True).stdout.splitlines()
    assert status == "400"
    assert json.loads(body) == {"error": "brain takes one image, not 2 files; send each in a request of its own"}


def test_multiframe_dicom_requires_frame_parameter(server: Server, tmp_path: Path) -> None:
    file = write_dicom(tmp_path / "views.dcm", np.arange(192, dtype=np.uint8).reshape(3, 8, 8)).read_bytes()
    assert "holds 3 frames" in server.request("/api/v1/predict", file).content["error"]
    assert server.request("/api/v1/predict?frame=2", file).content["model"]["version"] == "brain-1"


def class_strings(response: tritonclient.http.InferResult) -> list[str]:
    """Return the classification strings of a response with one image."""
    (texts,) = response.as_numpy("probabilities")
    return [text if isinstance(text, str) else text.decode() for text in texts]


def expected_top_two(expected: dict) -> list[str]:
    """Return the two most probable classes in Triton's format, `score:index:label`."""
    strings = [f"{value:f}:{index}:{label}" for index, (label, value) in enumerate(expected["probabilities"].items())]
    return sorted(strings, reverse=True)[:2]


@pytest.fixture
def by_graph(make_release: Callable[[str], Path], image: Path) -> dict:
    """What plain ONNX Runtime computes for the image as a tensor."""
    session = open_model(make_release("brain-1") / "1/model.onnx")
    (probabilities,) = session.run(["probabilities"], {"images": np.asarray(Image.open(image))[None]})[0]
    return {"probabilities": dict(zip(CLASSES, probabilities.tolist(), strict=True))}


@pytest.mark.parametrize("binary", [True, False])
def test_triton_http_client_matches_plain_onnx_runtime(server: Server, image: Path, by_graph: dict, binary) -> None:
    pixels = np.asarray(Image.open(image).convert("RGB"))[None]
    client = tritonclient.http.InferenceServerClient(server.url.removeprefix("http://"))
    tensor = tritonclient.http.InferInput("images", pixels.shape, "UINT8")
    tensor.set_data_from_numpy(pixels, binary_data=binary)
    requested = [tritonclient.http.InferRequestedOutput("probabilities", binary_data=binary)]
    assert client.is_server_ready()
    assert client.is_model_ready("brain")
    response = client.infer("brain", [tensor], outputs=requested, request_id="7")
    assert response.as_numpy("probabilities")[0].tolist() == pytest.approx(list(by_graph["probabilities"].values()))
    header = response.get_response()
    assert (header["id"], header["model_version"]) == ("7", "brain-1")
    assert header["parameters"] | {"intended_use": '""'} == client.get_model_metadata("brain")["parameters"]
    parameters = {name: json.loads(text) for name, text in header["parameters"].items()}
    assert parameters == {"labels": list(CLASSES), "thresholds": None, "calibrations": None}
    requested = [tritonclient.http.InferRequestedOutput("probabilities", binary_data=binary, class_count=2)]
    assert class_strings(client.infer("brain", [tensor], outputs=requested)) == expected_top_two(by_graph)


def test_triton_grpc_client_matches_plain_onnx_runtime(server: Server, image: Path, by_graph: dict) -> None:
    pixels = np.asarray(Image.open(image).convert("RGB"))[None]
    client = tritonclient.grpc.InferenceServerClient(server.grpc)
    tensor = tritonclient.grpc.InferInput("images", pixels.shape, "UINT8")
    tensor.set_data_from_numpy(pixels)
    assert client.is_server_ready()
    assert client.get_model_metadata("brain").versions == ["brain-1"]
    response = client.infer("brain", [tensor])
    assert response.as_numpy("probabilities")[0].tolist() == pytest.approx(list(by_graph["probabilities"].values()))
    assert json.loads(response.get_response().parameters["labels"].string_param) == list(CLASSES)
    requested = [tritonclient.grpc.InferRequestedOutput("probabilities", class_count=2)]
    assert class_strings(client.infer("brain", [tensor], outputs=requested)) == expected_top_two(by_graph)
    with pytest.raises(tritonclient.grpc.InferenceServerException, match="2 inputs were sent, but the model has one"):
        client.infer("brain", [tensor, tensor])
    assert "classification" in client.get_server_metadata().extensions
    with pytest.raises(tritonclient.grpc.InferenceServerException, match="there is no model 'liver'"):
        client.infer("liver", [tensor])


def test_triton_clients_get_repository_index_config_and_statistics(
    serve: Callable[..., Server], make_release: Callable[[str], Path]
) -> None:
    server = serve(make_release("brain-1"), "--grpc=127.0.0.1:0")
    pixels = np.zeros((3, 8, 8, 3), np.uint8)
    tensor = tritonclient.http.InferInput("images", pixels.shape, "UINT8")
    tensor.set_data_from_numpy(pixels)
    http = tritonclient.http.InferenceServerClient(server.url.removeprefix("http://"))
    grpc = tritonclient.grpc.InferenceServerClient(server.grpc)
    http.infer("brain", [tensor])
    listed = [{"name": "brain", "version": "brain-1", "state": "READY"}]
    assert http.get_model_repository_index() == grpc.get_model_repository_index(as_json=True)["models"] == listed
    config = http.get_model_config("brain")
    assert config["input"] == [{"name": "images", "data_type": "TYPE_UINT8", "dims": [-1, -1, 3]}]
    assert [(entry["name"], entry["dims"]) for entry in config["output"]] == [("logits", [4]), ("probabilities", [4])]
    assert grpc.get_model_config("brain").config.output[1].dims == [4]
    for selector in ({}, {"model_name": "brain"}, {"model_name": "brain", "model_version": "brain-1"}):
        (statistics,) = http.get_inference_statistics(**selector)["model_stats"]
        assert (statistics["version"], statistics["inference_count"], statistics["execution_count"]) == (
            "brain-1",
            3,
            1,
        )
        assert grpc.get_inference_statistics(**selector).model_stats[0].inference_count == 3


def test_thresholds_are_null_until_known_on_every_protocol(
    server: Server, serve: Callable[..., Server], make_release: Callable[[str], Path], image: Path, tmp_path: Path
) -> None:
    def thresholds_by_protocol(server: Server) -> list[object]:
        http = tritonclient.http.InferenceServerClient(server.url.removeprefix("http://"))
        grpc = tritonclient.grpc.InferenceServerClient(server.grpc)
        pixels = np.zeros((1, 8, 8, 3), np.uint8)
        tensor = tritonclient.grpc.InferInput("images", pixels.shape, "UINT8")
        tensor.set_data_from_numpy(pixels)
        return [
            json.loads(http.get_model_metadata("brain")["parameters"]["thresholds"]),
            json.loads(grpc.infer("brain", [tensor]).get_response().parameters["thresholds"].string_param),
        ]

    assert thresholds_by_protocol(server) == [None] * 2
    known = learn(Path(shutil.copytree(make_release("brain-1"), tmp_path / "known")), {"sensitivity95": 0.5})
    expected = {label: {"sensitivity95": 0.5} if label == CLASSES[0] else None for label in CLASSES}
    assert thresholds_by_protocol(serve(known, "--grpc=127.0.0.1:0")) == [expected] * 2


def test_ood_output_is_returned_on_every_protocol(
    serve: Callable[..., Server], make_release: Callable[[str], Path], tmp_path: Path
) -> None:
    server = serve(notice_bright(make_release("brain-1"), tmp_path / "release"), "--grpc=127.0.0.1:0")
    pixels = np.stack([np.full((8, 8, 3), grey, np.uint8) for grey in (0, 255)])
    Image.fromarray(pixels[1]).save(tmp_path / "white.png")
    assert (
        server.request("/api/v1/predict", (tmp_path / "white.png").read_bytes()).content["status"]
        == "out_of_distribution"
    )
    for protocol, address in (
        (tritonclient.http, server.url.removeprefix("http://")),
        (tritonclient.grpc, server.grpc),
    ):
        client = protocol.InferenceServerClient(address)
        tensor = protocol.InferInput("images", pixels.shape, "UINT8")
        tensor.set_data_from_numpy(pixels)
        response = client.infer("brain", [tensor], outputs=[protocol.InferRequestedOutput("unfamiliar")])
        assert (response.as_numpy("unfamiliar") >= 1).tolist() == [[False], [True]]
        assert (client.infer("brain", [tensor]).as_numpy("unfamiliar") == response.as_numpy("unfamiliar")).all()
    described = server.request("/v2/models/brain").content["outputs"]
    assert described[2] == {"name": "unfamiliar", "datatype": "FP32", "shape": [-1, 1]}


LARGE_BODY_BYTES = (
    20 * 2**20
)  # a size, not the bytes: pytest puts a test's parameters into the environment of subprocesses


def infer_body(shape: list[int], datatype: str = "UINT8", data: object = (0, 0, 0), classes: float = 0) -> bytes:
    """Return the body of a v2 inference request that asks for the top `classes` classes."""
    image = {"name": "images", "shape": shape, "datatype": datatype, "data": data}
    requested = {"name": "logits", "parameters": {"classification": classes}}
    return json.dumps({"inputs": [image], "outputs": [requested]}).encode()


@pytest.mark.parametrize(
    ("path", "body", "status", "message"),
    [
        ("/api/v1/predict", b"no image", 400, "the image cannot be decoded (unknown image format)"),
        ("/api/v1/predict", b"", 400, "the request is empty"),
        ("/api/v1/predict", None, 400, "send an image file, as `curl --data-binary @image.jpg` does"),
        ("/api/v1/predict", LARGE_BODY_BYTES, 413, "a request may have 1 MiB"),
        ("/v2/models/liver/infer", LARGE_BODY_BYTES, 404, "there is no model 'liver'"),
        ("/api/v1/predict/liver", b"no image", 404, "there is no model 'liver'; ask for one of these: brain"),
        *(
            (f"/api/v1/predict?frame={invalid}", b"no image", 400, "frame is the number of an image")
            for invalid in ("two", "0", "-1", "", "9" * 5000)
        ),
        *(
            ("/v2/models/brain/infer", infer_body([1, 1, 1, 3], classes=requested), 400, message)
            for requested, message in ((-1, "is negative"), (float("inf"), "does not follow the v2 inference protocol"))
        ),
        ("/v2/models/brain/infer", b"{}", 400, "the request does not follow the v2 inference protocol"),
        ("/v2/models/brain/infer", b"[" * 100_000, 400, "the request does not follow the v2 inference protocol"),
        ("/v2/models/brain/infer", b'{"inputs": [{}, {}]}', 400, "2 inputs were sent, but the model has one"),
        ("/v2/models/brain/infer", infer_body([1, 1, 3]), 400, "UINT8 of shape [images, height, width, 3]"),
        ("/v2/models/brain/infer", infer_body([1, 1, 1, 3], "FP32"), 400, "'images' is FP32 of shape [1, 1, 1, 3]"),
        (
            "/v2/models/brain/infer",
            infer_body([1, 1, 2, 3]),
            400,
            "the shape [1, 1, 2, 3] has 6 values, but 3 were sent",
        ),
        *(
            (
                "/v2/models/brain/infer",
                infer_body([1, 1, 1, 3], data=[0, 0, invalid]),
                400,
                "all whole numbers from 0 to 255",
            )
            for invalid in (256, -1, 0.9, float("nan"), "a", None)
        ),
        ("/v2/models/brain/infer", infer_body([-1, -1, -1, 3]), 400, "'images' is UINT8 of shape [-1, -1, -1, 3]"),
        ("/v2/models/brain/versions/brain-2/infer", infer_body([1, 1, 1, 3]), 404, "brain is brain-1, and not brain-2"),
        ("/v2/nothing", None, 404, "Not Found"),
    ],
)
def test_invalid_request_gets_error_message_and_server_keeps_serving(
    server: Server, path: str, body: bytes | int | None, status: int, message: str
) -> None:
    response = server.request(path, bytes(body) if isinstance(body, int) else body)
    assert response.status == status
    assert message in response.content["error"]
    assert server.request("/v2/models/brain/infer", infer_body([1, 1, 1, 3])).status == 200


@pytest.mark.parametrize("length", ["0", "-1", "many", "9" * 5000])
def test_invalid_inference_header_length_returns_400(server: Server, length: str) -> None:
    response = server.request(
        "/v2/models/brain/infer", infer_body([1, 1, 1, 3]), Inference_Header_Content_Length=length
    )
    assert response == (400, {"error": "inference-header-content-length is a number of bytes"})


async def test_nan_in_measured_values_is_rejected(tmp_path: Path) -> None:
    release = release_tiny(tmp_path, values="measured", window=(0, 100))
    served = ServedModel("brain", release, Model.open(release, None))
    values = np.zeros((1, 8, 8), np.float32)
    assert (await ModelPool().infer(served, values))["logits"].shape == (1, len(CLASSES))
    values[0, 1, 2] = np.nan
    with pytest.raises(UsageError, match="some values are NaN"):
        await ModelPool().infer(served, values)


def test_16_bit_png_is_rejected_with_advice_to_export_8_bits(server: Server, tmp_path: Path) -> None:
    Image.fromarray(np.full((8, 8), 40_000, np.uint16)).save(tmp_path / "deep.png")
    response = server.request("/api/v1/predict", (tmp_path / "deep.png").read_bytes())
    assert response.status == 400
    assert response.content["error"] == (
        "the image has values of more than 8 bits, and colour images have 8; "
        "export it with 8 bits, through the window that people look through"
    )


def test_dicom_is_accepted_unless_it_lacks_pixel_data(server: Server, tmp_path: Path) -> None:
    grey = np.arange(64, dtype=np.uint8).reshape(8, 8)
    dicom_file = write_dicom(tmp_path / "IM1", grey)
    assert server.request("/api/v1/predict", dicom_file.read_bytes()).content["model"]["version"] == "brain-1"
    import pydicom

    header = pydicom.dcmread(dicom_file)
    del header.PixelData
    header.save_as(tmp_path / "IM2")
    response = server.request("/api/v1/predict", (tmp_path / "IM2").read_bytes())
    assert response.status == 400
    assert response.content["error"].startswith("the image ")


def test_token_is_required_except_for_health_probes(
    serve: Callable[..., Server], make_release: Callable[[str], Path], image: Path, tmp_path: Path
) -> None:
    tokens = tmp_path / "tokens"
    tokens.write_text("first\nsecond\n", encoding="utf-8")
    server = serve(make_release("brain-1"), f"--token={tokens}", "--grpc=127.0.0.1:0")
    body = image.read_bytes()
    assert server.request("/v2/health/ready").content == {"ready": True}
    assert server.request("/api/v1/predict", body).status == 401
    assert server.request("/api/v1/predict", body, Authorization="Bearer third").status == 401
    assert server.request("/api/v1/predict", body, Authorization="Bearer second").status == 200
    assert server.request("/api/v1/predict", body, Authorization="Basic eDpmaXJzdA==").status == 200  # x:first
    client = tritonclient.grpc.InferenceServerClient(server.grpc)
    assert client.is_server_ready()
    with pytest.raises(tritonclient.grpc.InferenceServerException, match="requires a token"):
        client.get_model_metadata("brain")
    assert client.get_model_metadata("brain", headers={"authorization": "Bearer first"}).name == "brain"
    tokens.write_text("third", encoding="utf-8")
    assert server.request("/api/v1/predict", body, Authorization="Bearer second").status == 401
    assert server.request("/api/v1/predict", body, Authorization="Bearer third").status == 200
    tokens.unlink()
    assert server.request("/api/v1/predict", body, Authorization="Bearer third").status == 401


def test_only_whole_lines_that_are_no_comments_are_tokens(tmp_path: Path) -> None:
    (tmp_path / "tokens").write_bytes(b"\xef\xbb\xbf# radiology\r\n  #old\r\n\r\n new \r\ntwo words")
    tokens = Tokens(tmp_path / "tokens")
    candidates = ["", "#", "# radiology", "radiology", "#old", "old", "new", "two", "words", "two words"]
    assert [token for token in candidates if tokens.is_authorized(f"Bearer {token}")] == ["new", "two words"]


@pytest.mark.parametrize("content", [None, b"", b"# secret", "secret".encode("utf-16")])
def test_unusable_token_file_admits_nobody_and_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, content: bytes | None
) -> None:
    path = tmp_path / "tokens"
    path.write_text("secret")
    tokens = Tokens(path)
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    assert [tokens.is_authorized("Bearer secret") for _ in range(3)] == [False] * 3
    (record,) = caplog.records
    assert (record.levelname, str(path) in record.message) == ("ERROR", True)
    path.write_text("secret")
    assert tokens.is_authorized("Bearer secret")


def test_model_swap_drops_no_request_and_revoked_model_returns_503(
    serve: Callable[..., Server], make_release: Callable[[str], Path], image: Path, tmp_path: Path
) -> None:
    releases = tmp_path / "store/releases"
    releases.mkdir(parents=True)
    server = serve(tmp_path / "store")
    body = image.read_bytes()
    stop = Event()
    assert server.request("/v2/health/ready").status == 503
    assert server.request("/api/v1/predict", body).content["error"].startswith("there is no model yet")

    def release(version: str) -> None:
        shutil.copytree(make_release(version), releases / version)
        replace_symlink(releases / "liver", version)

    def wait_for(status: int, **content: str) -> None:
        while (response := server.request("/api/v1/predict/liver", body)).status != status or not content.items() <= (
            response.content | response.content.get("model", {})
        ).items():
            time.sleep(0.05)

    def send_requests() -> list[Response]:
        responses = []
        while not stop.is_set():
            responses.append(server.request("/api/v1/predict/liver", body))
        return responses

    release("brain-1")
    wait_for(200, version="brain-1")
    with ThreadPoolExecutor(4) as clients:
        futures = [clients.submit(send_requests) for _ in range(4)]
        release("brain-2")
        shutil.rmtree(releases / "brain-1")
        wait_for(200, version="brain-2")
        stop.set()
        responses = [response for future in futures for response in future.result()]
    assert {response.status for response in responses} == {200}
    assert {response.content["model"]["version"] for response in responses} == {"brain-1", "brain-2"}
    (releases / "liver").unlink()
    wait_for(503)
    for path in ("/api/v1/predict/liver", "/api/v1/predict"):
        assert "brain-2 was revoked, and liver has no other version" in server.request(path, body).content["error"]
    release("brain-3")
    wait_for(200, version="brain-3")


def test_server_is_not_live_once_its_mounted_releases_are_deleted(
    make_release: Callable[[str], Path], tmp_path: Path
) -> None:
    releases = tmp_path / "volume" / "releases"
    mount_point = tmp_path / "store" / "releases"
    releases.mkdir(parents=True)
    mount_point.mkdir(parents=True)
    replace_symlink(releases / "brain", str(make_release("brain-1")))
    if subprocess.run(["mount", "--bind", releases, mount_point], capture_output=True).returncode:
        pytest.skip("this user cannot mount")
    try:
        watcher = ReleaseWatcher(mount_point.parent, None)
        models = ModelPool()
        asyncio.run(watcher.poll(models))
        assert (models.find().version, models.is_detached) == ("brain-1", False)
        shutil.rmtree(releases)
        releases.mkdir()
        asyncio.run(watcher.poll(models))
    finally:
        subprocess.run(["umount", mount_point], check=True)
    assert models.is_detached
    with pytest.raises(NotReady, match="restart the server"):
        models.find("brain")


@pytest.mark.parametrize("given", ["volume/brain-1", "volume/current", "volume"])
def test_missing_release_is_gone_until_it_returns_but_an_unreadable_one_stays(make_release, tmp_path, given):
    volume = tmp_path / "volume"
    shutil.copytree(make_release("brain-1"), volume / "brain-1")
    replace_symlink(volume / "current", "brain-1")
    watcher = ReleaseWatcher(tmp_path / given, None)
    models = ModelPool()

    def served():
        asyncio.run(watcher.poll(models))
        return [*models.served]

    assert served() == ["brain"]
    away = volume.rename(tmp_path / "away")
    volume.symlink_to(volume)  # an error that even root gets
    assert served() == ["brain"]
    volume.unlink()
    assert served() == []
    away.rename(volume)
    assert served() == ["brain"]


def test_server_without_models_asks_clients_to_retry_any_name() -> None:
    with pytest.raises(NotReady):
        ModelPool().find("brain")


async def test_second_policy_does_not_change_default_model(make_release: Callable[[str], Path], tmp_path: Path) -> None:
    (tmp_path / "releases").mkdir()
    server = ReleaseWatcher(tmp_path, None), ModelPool()

    async def serve(watcher: ReleaseWatcher, models: ModelPool, **served: str) -> str:
        """Publish these versions by policy, as an aggregator does, and return the version that /predict uses."""
        record_default_model(tmp_path, ["lesions", "scans"], served)
        for link in (tmp_path / "releases").iterdir():
            link.unlink()
        for policy, version in served.items():
            replace_symlink(tmp_path / "releases" / policy, str(make_release(version)))
        await watcher.poll(models)
        return models.find().version

    assert await serve(*server, lesions="brain-1") == "brain-1"
    assert await serve(*server, lesions="brain-1", scans="liver-1") == "brain-1"
    assert await serve(*server, lesions="brain-2", scans="liver-1") == "brain-2"
    with pytest.raises(NotReady, match="brain-2 was revoked, and lesions has no other version"):
        await serve(*server, scans="liver-1")
    watcher, models = ReleaseWatcher(tmp_path, None), ModelPool()  # the server has started again
    with pytest.raises(NotReady, match="lesions has no model now"):
        await serve(watcher, models, scans="liver-1")
    record_default_model(tmp_path, ["scans"], ["scans"])
    await watcher.poll(models)
    assert models.find().version == "liver-1"


async def test_retargeted_symlink_replaces_served_model(make_release: Callable[[str], Path], tmp_path: Path) -> None:
    watcher = ReleaseWatcher(tmp_path, None)
    models = ModelPool()
    for version in ("brain-1", "liver-1"):
        replace_symlink(tmp_path / "current", str(make_release(version)))
        await watcher.poll(models)
    assert (list(models.served), models.ended) == (["liver"], {"brain": "brain-1 was replaced by liver-1"})


async def test_missing_model_file_is_not_reported_as_revocation(
    make_release: Callable[[str], Path], tmp_path: Path
) -> None:
    release = Path(shutil.copytree(make_release("brain-1"), tmp_path / "release"))
    watcher = ReleaseWatcher(release, None)
    models = ModelPool()
    await watcher.poll(models)
    (release / MODEL_FILE).unlink()
    await watcher.poll(models)
    with pytest.raises(NotReady, match=r"^brain-1 lacks its 1/model\.onnx, and brain has no other version"):
        models.find()


async def test_prevalence_file_is_reloaded_and_invalid_one_only_disables_adjustment(
    make_release: Callable[[str], Path], image: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    release = Path(shutil.copytree(make_release("brain-1"), tmp_path / "release"))
    body = await asyncio.to_thread(image.read_bytes)
    file = write_prevalence(tmp_path / "given.json", dict.fromkeys(CLASSES, 1))
    watcher = ReleaseWatcher(release, None, file)
    models = ModelPool()
    for number, label in enumerate(CLASSES[:2]):
        write_prevalence(file, {**dict.fromkeys(CLASSES, 0), label: 10**9}, f"place {number}")
        await watcher.poll(models)
        adjusted = (await models.classify(body))["adjusted"]
        assert adjusted["probabilities"][label] > 0.99
        assert adjusted["of"] == f"place {number} (1,000,000,000 patients)"
    file.unlink()  # as while an editor replaces the file
    await watcher.poll(models)
    assert "adjusted" not in await models.classify(body)
    assert any(record.levelname == "WARNING" and "prevalence" in record.message for record in caplog.records)
    with pytest.raises(UsageError, match="does not say how common each class is"):
        await ReleaseWatcher(release, None, tmp_path / "given.json").poll(models)


async def test_thresholds_are_reloaded_when_signatures_are_not_verified(
    make_release: Callable[[str], Path], tmp_path: Path
) -> None:
    release = Path(shutil.copytree(make_release("brain-1"), tmp_path / "release"))
    (release / SIGNATURE_FILE).touch()
    watcher = ReleaseWatcher(release, None)
    models = ModelPool()
    await watcher.poll(models)
    learn(release, {"sensitivity95": 0.5})
    await watcher.poll(models)
    assert models.find().model.thresholds == {CLASSES[0]: {"sensitivity95": 0.5}}


async def test_memory_limit_applies_to_requested_frame(
    make_release: Callable[[str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "available_memory", lambda: 2**22)
    small = Image.new("RGB", (8, 8))
    large = Image.new("RGB", (400, 400))
    small.save(tmp_path / "pictures.tiff", save_all=True, append_images=[large])
    watcher = ReleaseWatcher(make_release("brain-1"), None)
    models = ModelPool()
    await watcher.poll(models)
    tiff = await asyncio.to_thread((tmp_path / "pictures.tiff").read_bytes)
    assert (await models.classify(tiff, frame=1))["version"] == "brain-1"
    with pytest.raises(UnreadableData, match="GiB of memory"):
        await models.classify(tiff, frame=2)


async def test_store_created_after_server_start_is_picked_up(
    make_release: Callable[[str], Path], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "datavector")
    watcher = ReleaseWatcher(tmp_path, None)
    models = ModelPool()
    await watcher.poll(models)
    assert f"{tmp_path} has no release yet; expected there: 1/model.onnx" in caplog.text
    (tmp_path / "releases").mkdir()
    (tmp_path / "releases/liver").symlink_to(make_release("brain-1"))
    await watcher.poll(models)
    assert models.find("liver").version == "brain-1"


async def test_damaged_release_is_reread_only_after_its_checksums_change(
    make_release: Callable[[str], Path], tmp_path: Path
) -> None:
    shutil.copytree(make_release("brain-1"), tmp_path / "brain-1")
    (tmp_path / "brain-1/1/model.onnx").write_bytes(b"altered")
    (tmp_path / "current").symlink_to("brain-1")
    watcher = ReleaseWatcher(tmp_path, None)
    models = ModelPool()
    await watcher.poll(models)
    shutil.copy(make_release("brain-1") / "1/model.onnx", tmp_path / "brain-1/1")
    await watcher.poll(models)
    assert not models.served
    (tmp_path / "brain-1/SHA256SUMS").touch()
    await watcher.poll(models)
    assert models.served


def test_uploaded_image_is_held_in_anonymous_memory_file() -> None:
    with as_file(b"a patient") as path:
        assert path.read_bytes() == b"a patient"
        assert path.readlink().name.startswith("memfd:")


async def test_predictions_include_confirmation_time_and_stop_when_it_is_stale(
    make_release: Callable[[str], Path], image: Path, tmp_path: Path
) -> None:
    def confirm(day: datetime) -> None:
        (tmp_path / CONFIRMATION_FILE).write_text(json.dumps({"confirmed": day.isoformat()}), encoding="utf-8")

    body = await asyncio.to_thread(image.read_bytes)
    watcher = ReleaseWatcher(tmp_path, None)
    models = ModelPool(max_staleness=timedelta(0))
    strict = ModelPool(max_staleness=timedelta(days=2))
    (tmp_path / "current").symlink_to(make_release("brain-1"))
    await watcher.poll(models)
    assert (await models.classify(body))["confirmed"] is None
    confirm(datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC))
    await watcher.poll(models)
    assert (await models.classify(body))["confirmed"] == "2026-01-02T03:04:05Z"
    assert METRICS.get_sample_value("datavector_serving_confirmed_timestamp_seconds", {"model": "brain"}) == 1767323045
    strict.activate(models.served["brain"])
    await watcher.poll(strict)
    assert not strict.ready
    with pytest.raises(NotReady, match="has not confirmed brain-1 since 2026-01-02 03:04Z"):
        await strict.classify(body)
    confirm(datetime.now(UTC))
    await watcher.poll(strict)
    assert strict.ready


async def test_overview_mtime_is_confirmation_time_when_serving_from_store(tmp_path: Path) -> None:
    (tmp_path / "releases").mkdir()
    Overview().write(tmp_path)
    os.utime(tmp_path / "overview/site.json", (1e9, 1e9))
    models = ModelPool()
    await ReleaseWatcher(tmp_path, None).poll(models)
    assert models.confirmed == datetime.fromtimestamp(1e9, UTC)


def test_mismatched_certificate_is_logged_and_previous_one_stays_in_use(
    serve: Callable[..., Server], make_release: Callable[[str], Path], authority: Path, tmp_path: Path
) -> None:
    files = [Path(shutil.copy(authority / f"aggregator.{kind}", tmp_path)) for kind in ("crt", "key")]
    server = serve(make_release("brain-1"), f"--certificate={files[0]}", f"--key={files[1]}")
    command = ["curl", "-s", "--cacert", authority / "ca.crt", f"{server.url}/v2/health/live"]
    shutil.copy(authority / "serving.crt", files[0])
    assert any("the previous certificate stays in use" in line for line in server.process.stdout)
    assert json.loads(subprocess.run(command, capture_output=True).stdout) == {"live": True}


def test_sigterm_during_startup_exits_cleanly(make_release: Callable[[str], Path], tmp_path: Path) -> None:
    (tmp_path / "current").symlink_to(make_release("brain-1"))
    os.mkfifo(tmp_path / "ca.crt")
    command = [sys.executable, "-m", "datavector", "serve", tmp_path, "--ca", tmp_path / "ca.crt"]
    process = subprocess.Popen([*command, "--listen=127.0.0.1:0"], stdout=subprocess.PIPE, text=True)
    with (tmp_path / "ca.crt").open("w"):  # once the server reads it
        process.terminate()
    printed, _ = process.communicate(timeout=60)
    assert process.returncode == 0
    assert "stopped" in printed
    assert "listening" not in printed


def test_log_format_and_level_options_are_applied(make_release: Callable[[str], Path]) -> None:
    program = """
import sys
from pathlib import Path
from datavector.apps.serving.server import ServerOptions, run
from datavector.utils.log import log_to_stdout
log_to_stdout()
run(Path(sys.argv[1]), ServerOptions(listen="127.0.0.1:0", log_level="warning", log_format="json"))
"""
    command = [sys.executable, "-c", program, make_release("brain-1")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        first_line = process.stdout.readline()  # at level info, the lines about loading the model would come first
        process.terminate()
        later_lines = process.stdout.read()
    assert json.loads(first_line)["severity"] == "warning"
    assert later_lines == ""


def test_server_stops_waiting_for_a_silent_aggregator_and_warns(make_release, tmp_path: Path) -> None:
    shutil.copytree(make_release("brain-1"), tmp_path / "brain-1")
    replace_symlink(tmp_path / "current", "brain-1")
    program = """
import sys
from datetime import timedelta
from pathlib import Path
from datavector.apps.serving import server
from datavector.utils.log import log_to_stdout
log_to_stdout()
server.MAX_WAIT_FOR_CONTACT = timedelta(0)
silent_fetcher = [sys.executable, "-c", "import signal; signal.pause()"]
server.run(Path(sys.argv[1]), server.ServerOptions(listen="127.0.0.1:0"), fetch_command=silent_fetcher)
"""
    command = [sys.executable, "-c", program, tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            startup = "".join(takewhile(lambda line: "listening on" not in line, process.stdout))
        finally:  # also at pytest's timeout
            process.terminate()
        process.communicate()
    assert process.returncode == 0
    assert startup.index("the model may be revoked") < startup.index("brain-1 is served")


def test_fetcher_is_forked_before_grpc_starts_its_threads(tmp_path: Path) -> None:
    program = """
import os, sys
from pathlib import Path
from datavector.apps.serving import server
grpc_module = "datavector.apps.serving.grpc_service"
os.register_at_fork(before=lambda: print("with gRPC:", grpc_module in sys.modules, flush=True))
server.run(Path(sys.argv[1]), server.ServerOptions(listen="127.0.0.1:0", grpc="127.0.0.1:0"), fetch_command=["true"])
"""
    output = subprocess.run([sys.executable, "-c", program, tmp_path], capture_output=True, text=True).stdout
    assert "with gRPC: False" in output


def test_ca_path_is_read_from_agent_settings(tmp_path: Path) -> None:
    (tmp_path / "agent.toml").write_text('aggregator = "localhost:1"\ntls.ca = "ca.crt"\n', encoding="utf-8")
    assert read_tls_path(tmp_path / "agent.toml", "ca") == tmp_path / "ca.crt"


@pytest.mark.parametrize(
    ("options", "warnings"),
    [
        ({"listen": "127.0.0.1:8000", "grpc": "localhost:8001"}, []),
        ({"listen": "0.0.0.0:8000", "tokens": Path(), "certificate": Path()}, []),
        ({"listen": "0.0.0.0:8000", "tokens": Path()}, ["can be read on their way to 0.0.0.0:8000"]),
        ({"grpc": "[::]:8001", "certificate": Path(), "is_open": True}, []),
        ({"listen": "[::1]:80", "grpc": "[::]:81", "is_open": True}, ["can be read on their way to [::]:81"]),
    ],
)
def test_non_loopback_address_without_tls_logs_warning(
    options: dict, warnings: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    check_addresses(ServerOptions(**options))
    printed = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert len(printed) == len(warnings)
    assert all(warning in line for warning, line in zip(warnings, printed, strict=True))


@pytest.mark.parametrize("protocol", ["listen", "grpc"])
@pytest.mark.parametrize("address", ["0.0.0.0:8000", "[::]:8000", "192.0.2.1:8000", "merge.example.org:8000"])
def test_non_loopback_address_needs_token_or_open(protocol: str, address: str) -> None:
    with pytest.raises(UsageError, match=r"--token .* --open"):
        check_addresses(ServerOptions(**{protocol: address}, certificate=Path()))
    check_addresses(ServerOptions(**{protocol: address}, tokens=Path()))
    check_addresses(ServerOptions(**{protocol: address}, is_open=True))


@pytest.mark.parametrize("content", [None, b"\n", "secret".encode("utf-16")])
def test_missing_empty_or_undecodable_token_file_is_refused(tmp_path: Path, content: bytes | None) -> None:
    if content:
        (tmp_path / "token").write_bytes(content)
    with pytest.raises(UsageError, match=r"token (cannot be read|has no token)"):
        Tokens(tmp_path / "token")


def test_serve_on_all_interfaces_without_token_exits_2(make_release: Callable[[str], Path]) -> None:
    command = (sys.executable, "-m", "datavector", "serve", make_release("brain-1"), "--unsigned", "--listen=0.0.0.0:0")
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert result.returncode == 2
    assert "everybody who reaches 0.0.0.0:0 could use the models" in result.stderr


def test_serve_fails_at_startup_on_invalid_address_folder_or_option(
    make_release: Callable[[str], Path], server: Server, image: Path, tmp_path: Path
) -> None:
    def stderr_of(*arguments: str, code: int = 2) -> str:
        command = [sys.executable, "-m", "datavector", "serve", "--unsigned", *arguments]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == code
        return result.stderr

    assert f"{image} is no folder" in stderr_of(str(image))
    assert "127.0.0.1:x cannot be listened on" in stderr_of(str(image.parent), "--listen=127.0.0.1:x")
    assert "31031 names no host" in stderr_of(str(image.parent), "--listen=31031")
    assert "31031 names no host" in stderr_of(str(image.parent), "--grpc=31031")
    taken = f"{server.grpc} cannot be listened on"
    assert taken in stderr_of(str(image.parent), "--listen=127.0.0.1:0", f"--grpc={server.grpc}")
    shutil.copytree(make_release("brain-1"), tmp_path, dirs_exist_ok=True)
    (tmp_path / "1/model.onnx").write_bytes(b"no model")
    write_checksums(tmp_path)
    assert "model.onnx is no ONNX model" in stderr_of(str(tmp_path), "--listen=127.0.0.1:0", code=1)
    assert "TLS needs both" in stderr_of(str(image.parent), f"--key={image}")
    assert "has no token" in stderr_of(str(image.parent), "--token=/dev/null")


async def test_batched_requests_give_same_outputs_as_single_requests(make_release: Callable[[str], Path]) -> None:
    served = ServedModel("brain", make_release("brain-1"), Model.open(make_release("brain-1"), None))
    small = np.zeros((1, 8, 8, 3), np.uint8)
    large = np.full((40, 9, 9, 3), 200, np.uint8)
    unbatched = [await served.infer(images) for images in (small, large)]
    batched = await asyncio.gather(*(served.infer(images) for images in (small, small, large, small, small)))
    for images, outputs in zip((0, 0, 1, 0, 0), batched, strict=True):
        for name in ("logits", "probabilities"):
            np.testing.assert_allclose(outputs[name], unbatched[images][name], rtol=1e-5)


async def test_endless_request_body_gets_response_after_discard_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "MAX_DISCARDED_BYTES", 10_000)
    sent = list[Message]()
    parts = list[int]()

    async def receive() -> Message:
        parts.append(1000)
        return {"type": "http.request", "body": bytes(1000), "more_body": True}

    async def send(message: Message) -> None:
        sent.append(message)

    scope = {"type": "http", "path": "/api/v1/predict", "headers": []}
    await middleware.RequestGate(JSONResponse({"error": "too large"}, 413), None)(scope, receive, send)
    assert (sent[0]["status"], sum(parts)) == (413, 10_000)


async def test_stalled_request_body_gets_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "IDLE_TIMEOUT_SECONDS", 0)
    sent = list[Message]()

    async def send(message: Message) -> None:
        sent.append(message)

    scope = {"type": "http", "path": "/api/v1/predict", "method": "POST", "headers": [], "query_string": b""}
    await http.make_app(ModelPool(), max_request_mib=1, tokens=None)(scope, asyncio.Event().wait, send)
    assert sent[0]["status"] == 408


async def test_body_is_drained_before_response_despite_single_idle_timeouts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(middleware, "IDLE_TIMEOUT_SECONDS", 0)
    sent = list[Message]()
    parts = [b"1", b"2", b""]
    late = iter([True, False] * 3)

    async def receive() -> Message:
        if next(late):
            await asyncio.Event().wait()
        return {"type": "http.request", "body": parts.pop(0), "more_body": bool(parts)}

    async def send(message: Message) -> None:
        sent.append(message)

    scope = {"type": "http", "path": "/api/v1/predict", "headers": []}
    await middleware.RequestGate(JSONResponse({"error": "too large"}, 413), None)(scope, receive, send)
    assert (sent[0]["status"], parts) == (413, [])


async def test_connection_with_incomplete_header_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "IDLE_TIMEOUT_SECONDS", 0)
    config = uvicorn.Config(http.make_app(ModelPool(), max_request_mib=1, tokens=None), log_config=None)
    loop = asyncio.get_running_loop()
    async with await loop.create_server(
        lambda: middleware.ClientConnection(config, ServerState(), {}), "127.0.0.1", 0
    ) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(b"POST /predict HTTP/1.1\r\nHost: half")
        with suppress(ConnectionResetError):  # if the server had not read the data yet
            assert await reader.read() == b""
        writer.close()


def test_server_responds_with_more_connections_than_default_file_limit(
    serve: Callable[..., Server], make_release: Callable[[str], Path]
) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 1024), hard))
    try:
        server = serve(make_release("brain-1"), "--listen=0.0.0.0:0", "--open")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    port = int(server.url.rpartition(":")[2])
    with ExitStack() as connections:
        for _ in range(1100):
            connections.enter_context(socket.create_connection(("127.0.0.1", port)))
        for address in ("127.0.0.1", "[::1]") if socket.has_dualstack_ipv6() else ("127.0.0.1",):
            assert server._replace(url=f"http://{address}:{port}").request("/v2/health/ready").status == 200


@pytest.mark.parametrize("algorithm", ["gzip", "deflate"])
def test_compressed_request_gives_same_logits_as_plain_one(server: Server, algorithm: str) -> None:
    client = tritonclient.http.InferenceServerClient(server.url.removeprefix("http://"))
    tensor = tritonclient.http.InferInput("images", (1, 8, 8, 3), "UINT8")
    tensor.set_data_from_numpy(np.zeros((1, 8, 8, 3), np.uint8))
    plain, compressed = (
        client.infer("brain", [tensor], request_compression_algorithm=compression).as_numpy("logits")
        for compression in (None, algorithm)
    )
    assert plain.tolist() == compressed.tolist()


@pytest.mark.parametrize(
    ("encoding", "body", "status", "message"),
    [
        ("gzip", gzip.compress(bytes(2 * 2**20), mtime=0), 413, "a request may have 1 MiB"),
        ("gzip", gzip.compress(b"image", mtime=0)[:-4], 400, "not compressed with gzip"),
        ("deflate", b"image", 400, "not compressed with deflate"),
        ("br", b"image", 415, "compressed with br; use gzip or deflate, or send it as it is"),
    ],
)
def test_invalid_compressed_body_is_rejected_with_explanation(
    server: Server, encoding: str, body: bytes, status: int, message: str
) -> None:
    response = server.request("/api/v1/predict", body, Content_Encoding=encoding)
    assert response.status == status
    assert message in response.content["error"]
