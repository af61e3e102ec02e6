"""Case-level inference with `datavector serve`: several files, a multi-frame file, or a zip."""

import asyncio
import json
import subprocess
import zipfile
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http
from PIL import Image

from datavector.apps.serving import request_files as files
from datavector.apps.serving.model_pool import ModelPool, ServedModel
from datavector.apps.serving.request_files import UploadedFile, as_files, unpack
from datavector.errors import DataVectorError, UsageError
from datavector.inference.predict import Model
from tests.datavector.apps.serving.conftest import Server, serving
from tests.datavector.apps.serving.page_requests import form, get
from tests.datavector.inference.raw_predictions import predict, probabilities_of
from tests.datavector.release.pages.page_checks import text_of
from tests.datavector.release.samples import CLASSES
from tests.files.dicom import deflate, write_dicom

CASE_OUTPUTS = ("picture_probabilities", "shares")


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with 5 slices, whose file names are not in the order of their positions."""
    folder = tmp_path_factory.mktemp("files") / "study"
    for index in range(5):
        pixels = np.full((30, 20), 20, np.uint8)
        pixels[5 : 5 + 4 * index, 3:15] = 250
        geometry = {"ImagePositionPatient": [0, 0, index], "ImageOrientationPatient": [1, 0, 0, 0, 1, 0]}
        write_dicom(
            folder / f"IM{index * 3 % 5}", pixels, StudyInstanceUID="1.2", SeriesInstanceUID="1.2.3", **geometry
        )
    return folder


@pytest.fixture(scope="module")
def server(case_release: Path) -> Iterator[Server]:
    with serving(case_release, "--grpc=127.0.0.1:0", "--web", "--max-request-mib=1") as running:
        yield running


def make_zip(**contents: bytes) -> bytes:
    """Return a zip of files. In their names, `__` stands for a dot."""
    file = BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in contents.items():
            archive.writestr(name.replace("__", "."), content)
    return file.getvalue()


def test_multipart_and_zip_requests_match_local_predict(server: Server, case_release: Path, study: Path) -> None:
    (expected,) = predict(case_release, [study])
    names = [Path(entry["image"]).name for entry in expected["images"]]
    assert names == ["IM0", "IM3", "IM1", "IM4", "IM2"]
    command = ["curl", "-s", *(f"-Ffile=@{path}" for path in study.iterdir()), f"{server.url}/api/v1/predict"]
    from_files = json.loads(subprocess.run(command, capture_output=True).stdout)
    from_zip = server.request(
        "/api/v1/predict", make_zip(**{f"a/{path.name}": path.read_bytes() for path in study.iterdir()})
    ).content
    for prediction, folder in ((from_files, ""), (from_zip, "a/")):
        assert probabilities_of(prediction) == pytest.approx(expected["probabilities"])
        assert [entry["file"] for entry in prediction["images"]] == [folder + name for name in names]
        for entry in prediction["classes"]:
            decisive = Path(expected["decided_by"][entry["label"]]["image"]).name
            assert prediction["images"][entry["key_image"]["index"]]["file"] == folder + decisive
        assert (prediction["model"]["version"], "skipped" in prediction) == ("scans-1", False)


def test_duplicate_file_names_get_numbered_suffixes(server: Server, study: Path) -> None:
    files = [f"-Ffile=@{path};filename=4.dcm" for path in sorted(study.iterdir())]
    prediction = json.loads(
        subprocess.run(["curl", "-s", *files, f"{server.url}/api/v1/predict"], capture_output=True).stdout
    )
    assert [entry["file"] for entry in prediction["images"]] == [
        "4.dcm", "4.dcm (4)", "4.dcm (2)", "4.dcm (5)", "4.dcm (3)"
    ]  # fmt: skip


def test_unnamed_multiframe_file_format_is_detected_from_content(server: Server, tmp_path: Path) -> None:
    import nibabel

    slices = np.random.default_rng(0).integers(0, 255, (3, 20, 20), np.uint8)
    frames = write_dicom(tmp_path / "frames.dcm", slices)
    nibabel.save(nibabel.Nifti1Image(slices, np.eye(4)), tmp_path / "volume.nii.gz")
    pages = [Image.fromarray(pixels) for pixels in slices]
    pages[0].save(tmp_path / "pages.tif", save_all=True, append_images=pages[1:])
    for path in (frames, tmp_path / "volume.nii.gz", tmp_path / "pages.tif"):
        entries = server.request("/api/v1/predict", path.read_bytes()).content["images"]
        assert [(entry["file"], entry["frame"]) for entry in entries] == [("", 1), ("", 2), ("", 3)]


def test_corrupt_image_is_skipped_by_name_and_unusable_case_returns_400(server: Server, study: Path) -> None:
    Image.new("RGB", (8, 8)).save(png := BytesIO(), "PNG")
    response = server.request("/api/v1/predict", make_zip(a__png=png.getvalue(), b__png=b"broken", notes__txt=b"-"))
    non_image, damaged = response.content["skipped"]
    assert non_image == "1 file is not a readable image, the first notes.txt."
    assert damaged.startswith("1 image left out, the first because b.png cannot be decoded")
    other_study = write_dicom(study.parent / "other", np.zeros((8, 8), np.uint8), StudyInstanceUID="1.3").read_bytes()
    for body, path, message in (
        (
            make_zip(b__png=b"no image"),
            "/api/v1/predict",
            "b.png cannot be decoded (unknown image format); send the DICOM",
        ),
        (
            b"no image",
            "/api/v1/predict",
            "the file cannot be decoded (unknown image format); send the DICOM files of one",
        ),
        (make_zip(a__txt=b"-", b__txt=b"-"), "/api/v1/predict", "there is no image; send the DICOM files of one study"),
        (make_zip(a=(study / "IM0").read_bytes(), b=other_study), "/api/v1/predict", "these files are of 2 studies"),
        (png.getvalue(), "/api/v1/predict?frame=1", "scans classifies a whole case; omit the frame"),
    ):
        rejection = server.request(path, body)
        assert rejection.status == 400
        assert message in rejection.content["error"]


def test_files_of_two_patients_are_no_case(server: Server, tmp_path: Path) -> None:
    pixels = np.zeros((8, 8), np.uint8)
    files = {name: write_dicom(tmp_path / name, pixels, StudyInstanceUID="1.2", PatientID=name) for name in "ab"}
    response = server.request("/api/v1/predict", make_zip(**{name: path.read_bytes() for name, path in files.items()}))
    assert response.status == 400
    assert "these files are of 2 patients" in response.content["error"]


def test_zip_above_a_limit_returns_413(server: Server) -> None:
    for body, message in (
        (make_zip(a__png=bytes(2 << 20)), "the files have 2 MiB once they are unpacked, and a request may have 1 MiB"),
        (make_zip(**{str(number): b"" for number in range(5001)}), "these are 5,001 files"),
    ):
        rejection = server.request("/api/v1/predict", body)
        assert rejection.status == 413
        assert message in rejection.content["error"]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (make_zip(a__png=b"1", more__zip=b"2"), r"the zip has another archive in it, more\.zip; unpack that one first"),
        (make_zip(more=make_zip(a=b"")), "the zip has another archive in it, more"),
        (make_zip(a__png=bytes(99))[:-30], "the zip is damaged"),
        (make_zip(a__png=b"1").replace(b"PK\1\2\x14\3\x14\0\0", b"PK\1\2\x14\3\x14\0\1"), "locked with a password"),
        (make_zip(a=b"", b=b"", c=b"", d=b""), "these are 4 files, and a request may have 3"),
    ],
    ids=["nested zip", "nested zip without extension", "truncated", "encrypted", "too many files"],
)
def test_invalid_zip_is_rejected_with_explanation(
    content: bytes, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "MAX_FILES_PER_REQUEST", 3)
    with pytest.raises(DataVectorError, match=message):
        unpack([UploadedFile("", content)], 1)


def test_uploaded_files_stay_in_memory_under_numbered_names_and_are_removed() -> None:
    sent = unpack([UploadedFile("", make_zip(**{"../../Smith__png": b"1", "/etc/10__x/y": b"2", "__hidden": b"3"}))], 1)
    with as_files(sent) as names_by_path:
        assert {path.name: name for path, name in names_by_path.items()} == {
            "00000.png": "../../Smith.png",
            "00001": "/etc/10.x/y",
        }
        assert all(path.readlink().readlink().name.startswith("memfd:") for path in names_by_path)
        assert [path.read_bytes() for path in names_by_path] == [b"1", b"2"]
        (folder,) = {path.parent for path in names_by_path}
    assert not folder.exists()


async def test_cases_are_neither_batched_together_nor_split(case_release: Path) -> None:
    served = ServedModel("scans", case_release, Model.open(case_release, None))
    generator = np.random.default_rng(1)
    cases = [generator.integers(0, 255, (image_count, 9, 9, 3), np.uint8) for image_count in (8, 1, 3)]
    unbatched = [served.model.run(case) for case in cases]
    for outputs, expected in zip(await asyncio.gather(*map(served.infer, cases)), unbatched, strict=True):
        for name, values in expected.items():
            np.testing.assert_allclose(outputs[name], values, rtol=1e-5)
    with pytest.raises(UsageError, match="a case may have 8 images, but 9 were sent"):
        await ModelPool().infer(served, np.zeros((9, 9, 9, 3), np.uint8))


@pytest.mark.parametrize("protocol", [tritonclient.http, tritonclient.grpc])
def test_triton_client_gets_per_image_outputs_for_case(server: Server, protocol: object) -> None:
    address = server.grpc if protocol is tritonclient.grpc else server.url.removeprefix("http://")
    client = protocol.InferenceServerClient(address)
    pixels = np.zeros((3, 8, 8, 3), np.uint8)
    tensor = protocol.InferInput("images", pixels.shape, "UINT8")
    tensor.set_data_from_numpy(pixels)
    names = ("probabilities", *CASE_OUTPUTS)
    result = client.infer("scans", [tensor], outputs=[protocol.InferRequestedOutput(name) for name in names])
    assert [result.as_numpy(name).shape for name in names] == [(1, 4), (3, 4), (3, 4)]
    assert result.as_numpy("shares").sum(axis=0) == pytest.approx([1] * len(CLASSES))


def test_case_model_metadata_declares_one_case_per_request(server: Server) -> None:
    metadata, config = (server.request(f"/v2/models/scans{path}").content for path in ("", "/config"))
    assert [entry["shape"] for entry in metadata["outputs"]] == [[1, 4], [1, 4], [-1, 4], [-1, 4]]
    assert config["max_batch_size"] == 0
    assert config["input"][0]["dims"] == [-1, -1, -1, 3]
    assert [entry["dims"] for entry in config["output"]] == [[1, 4], [1, 4], [-1, 4], [-1, 4]]


def test_web_page_shows_most_influential_images_of_case(server: Server, study: Path) -> None:
    slices = make_zip(**{path.name: path.read_bytes() for path in study.iterdir()})
    assert get(server.url, form(image=slices, where="yes"))[0] == 200
    status, page = get(server.url, form(image=slices))
    prediction = server.request("/api/v1/predict", slices).content
    top = prediction["classes"][0]
    text = text_of(page)
    assert status == 200
    assert f"The score for {top['label']} rests most on" in text
    assert f"{prediction['images'][top['key_image']['index']]['file']} image " in text
    assert f"weight {100 * top['key_image']['weight']:.0f} %" in text
    assert page.count('<img src="data:image/png;base64,') in range(1, 5)
    assert page.count("<rect x=") == 5
    assert "classifies a whole case" in get(server.url, form(image=slices, frame="1"))[1]


def test_deflated_dicom_counts_at_its_inflated_size_on_every_route(server, tiny_release, tmp_path):
    small = deflate(write_dicom(tmp_path / "small", np.zeros((600, 1000), np.uint8), StudyInstanceUID="1.2"))
    large = deflate(write_dicom(tmp_path / "large", np.zeros((1100, 1000), np.uint8)))

    def post(url, *arguments):
        command = ["curl", "-s", "-o/dev/null", "-w%{http_code}", *arguments, url]
        return int(subprocess.run(command, capture_output=True).stdout)

    with serving(tiny_release, "--web", "--max-request-mib=1") as image_server:
        for url in (server.url, image_server.url):
            for file, status in ((small, 200), (large, 413)):
                assert post(f"{url}/api/v1/predict", "--data-binary", f"@{file}") == status
                assert post(f"{url}/api/v1/predict", f"-Ffile=@{file}") == status
                assert post(f"{url}/", f"-Fimage=@{file}") == status
    assert post(f"{server.url}/api/v1/predict", f"-Fa=@{small}", f"-Fb=@{small}") == 413
    assert server.request("/api/v1/predict", make_zip(a=small.read_bytes(), b=small.read_bytes())).status == 413
