"""The page of `datavector serve --web`, over HTTP and as a real browser shows it."""

import asyncio
import json
import os
import re
import shutil
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from io import BytesIO
from pathlib import Path

import numpy as np
import pydicom
import pytest
import starlette.requests
from PIL import Image

from aggregator.control.status.overview import build_overview
from aggregator.resources.version import Phase
from aggregator.store.inbox import View
from datavector.apps.serving.http import read_form
from datavector.apps.serving.web_ui import _histories
from datavector.release.checksums import write_checksums
from datavector.status.overview import (
    FORBIDDEN_MESSAGE,
    MODEL_ONLY_MESSAGE,
    NO_OVERVIEW_MESSAGE,
    OVERVIEW_FILE,
    UNREADABLE_MESSAGE,
    Hospital,
    Overview,
    Progress,
    Reason,
    Version,
    read_overview,
)
from datavector.utils.fs import write_json
from tests.aggregator.control.states import NORTH, SOUTH, Planner
from tests.aggregator.samples import BASE, at, evaluation, policy, version, withdraw
from tests.datavector.apps.serving.conftest import Server, serving
from tests.datavector.apps.serving.page_requests import BOUNDARY, form, get
from tests.datavector.inference.edited_releases import notice_bright
from tests.datavector.inference.raw_predictions import probabilities_of
from tests.datavector.inference.sample_results import write_prevalence
from tests.datavector.release.browser import CHROMIUM, Browser, browser
from tests.datavector.release.pages.page_checks import CLIPPED_TABLES, CONTRAST, XSS_PAYLOAD, text_of
from tests.datavector.release.samples import CLASSES, FINDINGS, release_multilabel
from tests.files.dicom import write_dicom
from tests.integration.processes import until

REASON = Reason(
    "warn", "No newer model yet: the next one is held back", "lesions-2 is finished, but nobody gets it yet."
)
TWO_POLICY_OVERVIEW = Overview(
    {"lesions": REASON, "mri": Reason("warn", "No model yet: the site waits for hospitals", "1 of 2 hospitals.")},
    [Hospital("north", "lesions: 100 images, 1 training", ""), Hospital("south", "", "1 training withdrawn")],
    [
        Version("lesions-2", "Ready", "2030-01-02 00:00"),
        Version("lesions-1", "Ready", "2030-01-01 00:00", "85.0% ± 9.0"),
    ],
    {"lesions-1": (0.85, 0.09), "lesions-2": (0.874, 0.05)},
    progress={
        "lesions": Progress(
            {"north": "100 images"}, {"south": "withdrawn", "east": "", "idle": ""}, True, ["Yet to do."]
        )
    },
)


@pytest.fixture(scope="session")
def store(make_release: Callable[[str], Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A store with two versions of `lesions`, of which the older one is served. Its classes differ in thresholds."""
    root = tmp_path_factory.mktemp("store")
    for name in ("lesions-1", "lesions-2"):
        notice_bright(make_release(name), root / "releases" / name, limit=255)
    release = root / "releases" / "lesions-1" / "release.json"
    content = json.loads(release.read_bytes())
    points = [(0, 0), (0, 2), (2, 2)]
    content["evaluation"]["byClass"] = [
        {"points": {"sensitivity95": {"threshold": low}, "specificity90": {"threshold": high}}} for low, high in points
    ]
    content["evaluation"]["byClass"][0]["calibration"] = {"intercept": -9, "slope": 0, "gap": 0}
    content["about"] = {"purpose": "Sorts <scans>."}
    release.write_text(json.dumps(content), encoding="utf-8")
    write_checksums(release.parent)
    (root / "releases" / "lesions").symlink_to("lesions-1")
    TWO_POLICY_OVERVIEW.write(root)
    os.utime(root / OVERVIEW_FILE, (1.9e9, 1.9e9))
    for hospital in ("north", "idle"):
        (root / "seen").mkdir(exist_ok=True)
        (root / "seen" / hospital).touch()
        os.utime(root / "seen" / hospital, (1.9e9, 1.9e9))
    return root


@pytest.fixture(scope="session")
def web_server(store: Path) -> Iterator[Server]:
    with serving(store, "--web", "--max-request-mib=1") as running:
        yield running


# --- Page content ---------------------------------------------------------------------------------------------


def test_page_shows_served_version_waiting_reason_and_hospitals(web_server: Server):
    status, page = get(web_server.url)
    text = text_of(page)
    assert status == 200
    assert "lesions-1 is served." in text
    assert "It has a balanced accuracy of 85.0% ± 9.0. Its report has the details." in text
    assert f"{REASON.title} {REASON.text}" in text
    assert "mri No model yet: the site waits for hospitals 1 of 2 hospitals. Performance Nothing is served." in text
    assert "north 2030-03-17 17:46 unknown lesions: 100 images, 1 training" in text
    assert "idle 2030-03-17 17:46 unknown nothing has sent no vector yet" in text
    assert "south unknown unknown nothing 1 training withdrawn" in text
    assert "The aggregator was last active at 2030-03-17 17:46 UTC." in text
    assert "lesions-1 served Ready 2030-01-01 00:00" in text
    assert 'aria-label="Balanced accuracy of 2 versions: 85 % for lesions-1, 87 % for lesions-2"' in page


def test_page_opens_with_contributors_missing_members_performance_and_next_step(web_server: Server):
    opening = text_of(get(web_server.url)[1].partition("</section>")[0])
    assert (
        "Contributed north (100 images) Missing east : no contact recorded. idle : connected, but sent nothing. "
        "south : withdrawn. Performance lesions-1 is served"
    ) in opening
    assert f"Next {REASON.title} {REASON.text} Yet to do." in opening


def test_without_member_list_only_connected_hospitals_of_no_other_model_are_missing():
    progress = {
        "lesions": Progress({"north": "100 images"}, {}, False, []),
        "mri": Progress({"west": "100 images"}, {}, True, []),
    }
    overview = Overview(
        hospitals=[Hospital(name, seen="today") for name in ("north", "west", "idle")], progress=progress
    )
    assert overview.missing_hospitals("lesions") == {"connected, but sent nothing": ["idle"]}
    assert overview.missing_hospitals("mri") == {}


def test_chart_joins_only_versions_with_the_same_test_set():
    both = {"north": 40, "south": 50}
    test_sets = [both, {"north": 40}, both, {"north": 40, "south": 80}, {"north": 40, "west": 50}, {}, {}]
    names = [f"lesions-{index}" for index in range(len(test_sets))]
    overview = Overview(
        versions=[Version(name, "Ready", "") for name in reversed(names)],
        figures=dict.fromkeys(names, (0.8, 0.1)),
        test_sets=dict(zip(names, test_sets, strict=True)),
    )
    assert [score.previous for score in _histories(overview)["lesions"]] == [None, None, 0, None, None, None, None]


def test_stored_overview_without_the_later_keys_is_read(tmp_path: Path):
    (tmp_path / "releases").mkdir()
    write_json(tmp_path / OVERVIEW_FILE, {"reasons": {}, "hospitals": [], "versions": [], "figures": {}})
    overview = read_overview(tmp_path)
    assert (overview.missing, overview.progress, overview.test_sets) == (None, {}, {})


def test_stale_overview_shows_warning_instead_of_good_status(store: Path, tmp_path: Path):
    (tmp_path / "releases").symlink_to(store / "releases")
    Overview({"lesions": Reason("good", "No newer model yet", "lesions-1 is Ready.")}).write(tmp_path)
    with serving(tmp_path, "--web") as server:
        assert 'class="box good"' in get(server.url)[1]
        os.utime(tmp_path / OVERVIEW_FILE, (1.7e9, 1.7e9))
        page = get(server.url)[1]
    assert "The aggregator has been silent since 2023-11-14 22:13 UTC It has probably stopped." in text_of(page)
    assert page.count('class="box warn"') == 2
    assert 'class="box good"' not in page


def test_overview_permission_error_is_reported_as_forbidden(store: Path, monkeypatch: pytest.MonkeyPatch):
    def refuse(path: Path) -> bytes:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", refuse)  # chmod would not stop root, who may run this test
    assert read_overview(store).missing == FORBIDDEN_MESSAGE


def test_overview_file_has_only_expected_keys(store: Path):
    content = json.loads((store / OVERVIEW_FILE).read_bytes())
    keys = {"reasons", "hospitals", "versions", "figures", "test_sets", "descriptions", "progress", "generations"}
    assert content.keys() == keys
    assert content["hospitals"][1] == {"name": "south", "taught": "", "note": "1 training withdrawn"}


def test_only_report_pages_of_releases_are_served(web_server: Server):
    for name in ("lesions-1", "lesions-2"):
        assert f"<h1>{name}</h1>" in get(f"{web_server.url}/releases/{name}/report.html")[1]
    for path in ("lesions-3/report.html", "lesions/report.html", "lesions-1/model.sig", "..%2Foverview/report.html"):
        assert get(f"{web_server.url}/releases/{path}")[0] == 404


def test_prediction_page_explains_scores_and_has_medical_device_disclaimer(web_server: Server, image: Path):
    status, page = get(web_server.url, form(image=image.read_bytes()))
    text = text_of(page)
    assert status == 200
    assert "Result for patient.png" in text
    assert f"Intended use Sorts <scans>. Classes {', '.join(CLASSES)}." in text
    meanings = ("positive", "indeterminate", "negative", "none: no thresholds yet")
    shares = ("0.000", "unknown", "unknown", "unknown")
    for label, meaning, share in zip(CLASSES, meanings, shares, strict=True):
        row = page[page.index(f'<th scope="row">{label}') :]
        assert meaning in row[: row.index("</tr>")]
        assert share in row[: row.index("</tr>")]
    assert "or, for a class that too few of them had, the aggregator's reference set" in text
    assert "This is not a medical device." in text


def test_prediction_page_shows_prevalence_adjusted_label(
    make_release: Callable[[str], Path], image: Path, tmp_path: Path
):
    patients = {**dict.fromkeys(CLASSES, 0), CLASSES[2]: 10**9}
    write_prevalence(tmp_path / "here.json", patients, "<north>")
    with serving(make_release("brain-1"), "--web", "--prevalence", str(tmp_path / "here.json")) as server:
        page = get(server.url, form(image=image.read_bytes()))[1]
    assert re.search(rf"{re.escape(CLASSES[2])} none: no thresholds yet \S+ (0.99.|1.000)", text_of(page))
    assert "This model has no out-of-distribution check" in page
    assert "a patient of &lt;north&gt; (1,000,000,000 patients)" in page


def test_prediction_page_shows_image_at_its_size_and_optional_heat_map(web_server: Server, image: Path):
    page = get(f"{web_server.url}/classify", form(image=image.read_bytes()))[1]
    (encoded,) = re.findall('<img src="data:image/png;base64,(.*?)"', page)
    assert Image.open(BytesIO(b64decode(encoded))).tobytes() == Image.open(image).tobytes()
    page = get(f"{web_server.url}/classify", form(image=image.read_bytes(), where="yes"))[1]
    assert ("Heat map for" in page) != ("comes from no single region" in page)


def test_page_explains_the_chosen_class_on_a_reduced_photograph(web_server: Server, tmp_path: Path):
    Image.linear_gradient("L").resize((3000, 1500)).save(tmp_path / "large.jpg")
    content = (tmp_path / "large.jpg").read_bytes()
    for label in CLASSES[:2]:
        page = get(f"{web_server.url}/classify", form(image=content, where="yes", label=label))[1]
        assert f"The score for {label} comes" in page
    assert {Image.open(BytesIO(b64decode(data))).size for data in re.findall('base64,(.*?)"', page)} == {(640, 320)}
    assert "Intended use: Sorts &lt;scans&gt;." in page.partition('id="result"')[2]
    assert get(f"{web_server.url}/classify", form(image=content, label="cat"))[0] == 400


def test_foreign_image_gets_no_class_on_page(make_release: Callable[[str], Path], tmp_path: Path):
    Image.new("RGB", (8, 8), "white").save(tmp_path / "white.png")
    with serving(notice_bright(make_release("brain-1"), tmp_path / "release"), "--web") as server:
        text = text_of(get(server.url, form(image=(tmp_path / "white.png").read_bytes()))[1])
    result = text.partition("Result for patient.png")[2]
    assert "No prediction: out of distribution" in result
    assert not any(label in result for label in CLASSES)


@pytest.mark.parametrize(
    ("parts", "status", "message"),
    [
        ({"image": b"no image"}, 400, "The file is not an image, or is in a format that cannot be read."),
        ({"image": b""}, 400, "The file is empty."),
        ({}, 400, "Choose an image first."),
        ({"image": b"0" * (1 << 21)}, 413, "The upload is too large: send at most 1 MiB at a time."),
        ({"image": b"0", "model": "other"}, 404, "there is no model 'other'"),
        ({"image": b"0", "frame": "9" * 5000}, 400, "The frame number must be 1 or more."),
        ({"image": b"0", "frame": "0"}, 400, "The frame number must be 1 or more."),
    ],
    ids=["not an image", "empty file", "no file", "too large", "unknown model", "huge frame number", "frame zero"],
)  # fmt: skip
def test_invalid_form_shows_error_on_page(web_server: Server, parts: dict, status: int, message: str):
    actual_status, page = get(web_server.url, form(**parts))
    assert actual_status == status
    assert f"No prediction {message}" in text_of(page)


def test_form_requires_frame_number_for_multiframe_file(web_server: Server, image: Path, tmp_path: Path):
    with Image.open(image) as frame:
        frame.save(tmp_path / "stack.tiff", save_all=True, append_images=[frame])
    stack = (tmp_path / "stack.tiff").read_bytes()
    assert "The image holds 2 frames" in get(web_server.url, form(image=stack))[1]
    assert "patient.png, frame 2" in get(web_server.url, form(image=stack, frame="2"))[1]
    assert get(web_server.url, form(image=image.read_bytes(), frame="2"))[0] == 200, "it has only one"


def test_dicom_file_without_an_image_is_a_clients_error(web_server: Server, tmp_path: Path):
    path = write_dicom(tmp_path / "a.dcm", np.zeros((60, 60), np.uint8))
    whole = path.read_bytes()
    report = pydicom.dcmread(path)
    del report.PixelData, report.Rows, report.Columns
    report.SOPClassUID = pydicom.uid.BasicTextSRStorage
    report.save_as(path)
    for content in (path.read_bytes(), *(whole[:length] for length in range(132, len(whole) - 3500, 23))):
        assert web_server.request("/api/v1/predict", content).status == 400
        assert get(web_server.url, form(image=content, frame="1"))[0] == 400


def test_form_requires_model_choice_if_several_are_served(store: Path, image: Path, tmp_path: Path):
    shutil.copytree(store, tmp_path / "two", symlinks=True)
    (tmp_path / "two" / "releases" / "other").symlink_to("lesions-2")
    with serving(tmp_path / "two", "--web") as server:
        assert "Choose a model." in get(server.url, form(image=image.read_bytes(), model=""))[1]
        assert "Prediction of lesions-2" in get(server.url, form(image=image.read_bytes(), model="other"))[1]


def test_form_returns_503_after_model_is_revoked(store: Path, image: Path, tmp_path: Path):
    shutil.copytree(store, tmp_path / "store", symlinks=True)
    with serving(tmp_path / "store", "--web") as server:
        (tmp_path / "store" / "releases" / "lesions").unlink()
        deadline = time.monotonic() + 30
        while "was revoked" not in get(server.url)[1]:
            assert time.monotonic() < deadline
        status, page = get(server.url, form(image=image.read_bytes()))
    assert status == 503
    assert "No prediction lesions-1 was revoked" in text_of(page)
    assert "No prediction" in page


def test_form_upload_is_not_spooled_to_disk():
    sent = iter([{"type": "http.request", "body": form(image=b"0" * (1 << 22))}])
    headers = [(b"content-type", f"multipart/form-data; boundary={BOUNDARY}".encode())]

    async def receive() -> dict:
        return next(sent)

    fields = asyncio.run(read_form(starlette.requests.Request({"type": "http", "headers": headers}, receive), 64))
    assert fields["image"].size == 1 << 22
    assert not fields["image"].file._rolled


def test_page_escapes_html_in_hospital_and_file_names(store: Path, image: Path, tmp_path: Path):
    shutil.copytree(store, tmp_path / "evil", symlinks=True)
    evil = json.loads(
        (store / OVERVIEW_FILE).read_text(encoding="utf-8").replace("north", json.dumps(XSS_PAYLOAD)[1:-1])
    )
    (tmp_path / "evil" / OVERVIEW_FILE).write_text(json.dumps(evil), encoding="utf-8")
    with serving(tmp_path / "evil", "--web") as server:
        page = get(server.url, form(image=image.read_bytes()).replace(b"patient.png", b"<script>alert(1)</script>"))[1]
        page += get(server.url)[1]
    assert page.count("<script") == page.count("<img") == 1, "only the page's own script and image"
    assert page.count("&lt;script&gt;") == 4


@pytest.mark.parametrize(
    ("content", "missing"),
    [(None, NO_OVERVIEW_MESSAGE), ("{", UNREADABLE_MESSAGE), ('{"reasons": []}', UNREADABLE_MESSAGE)],
)
def test_missing_or_corrupt_overview_is_reported_and_model_is_still_served(
    store: Path, tmp_path: Path, content: str | None, missing: str
):
    (tmp_path / "releases").symlink_to(store / "releases")
    if content:
        (tmp_path / "overview").mkdir()
        (tmp_path / OVERVIEW_FILE).write_text(content, encoding="utf-8")
    with serving(tmp_path, "--web") as server:
        text = text_of(get(server.url)[1])
    assert missing in text
    assert "lesions-1 is served" in text


def test_long_version_and_hospital_lists_are_truncated(store: Path, tmp_path: Path):
    (tmp_path / "releases").symlink_to(store / "releases")
    hospitals = [Hospital(f"hospital-{number}") for number in range(200)]
    versions = [Version(f"lesions-{number}", "Superseded", "2030-01-01 00:00") for number in range(1000)]
    Overview({"lesions": REASON}, hospitals, versions).write(tmp_path)
    with serving(tmp_path, "--web") as server:
        page = get(server.url)[1]
    assert len(page) < 300_000
    assert "180 more" in page
    assert "980 more" in page


# --- Access ---------------------------------------------------------------------------------------------------


def test_page_returns_404_without_web_option(server: Server):
    status, page = get(server.url, Accept="text/html")
    assert (status, "<code>--web</code>" in page) == (404, True)


def test_page_works_for_single_release_without_store(make_release: Callable[[str], Path]):
    with serving(make_release("brain-1"), "--web") as server:
        text = text_of(get(server.url)[1])
    assert "brain-1 is served. The model has not been evaluated yet. Its report has the details." in text
    assert MODEL_ONLY_MESSAGE in text


def test_multilabel_model_predicts_through_api_and_page(image: Path, tmp_path: Path):
    with serving(release_multilabel(tmp_path, {}), "--web") as server:
        prediction = server.request("/api/v1/predict", image.read_bytes()).content
        page = get(server.url, form(image=image.read_bytes()))[1]
    best = prediction["classes"][0]["label"]
    assert set(FINDINGS) == set(probabilities_of(prediction))
    assert f"The highest probability is for {best}" in text_of(page)


def test_page_accepts_token_as_basic_auth_password(store: Path, tmp_path: Path):
    (tmp_path / "tokens").write_text("secret\n")
    with serving(store, "--web", f"--token={tmp_path / 'tokens'}") as server:
        status, page = get(server.url, Accept="text/html")
        assert (status, "a token as the password" in page) == (401, True)
        assert get(server.url, Authorization=f"Basic {b64encode(b'anybody:secret').decode()}")[0] == 200


# --- In a real browser ----------------------------------------------------------------------------------------

RESULT = "document.querySelector('#result').innerText"
PROGRESS = "document.querySelector('#progress').innerText"
requires_chromium = pytest.mark.skipif(
    CHROMIUM is None, reason="there is no chromium here; Debian's package chromium has it"
)


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with browser(tmp_path_factory.mktemp("chromium") / "profile") as running:
        yield running


@requires_chromium
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_waiting_reason_is_legible_without_scrolling(chromium: Browser, web_server: Server, scheme: str):
    chromium.open(web_server.url, width=1280, height=900, scheme=scheme)
    boxes_script = "[...document.querySelectorAll('.box')].map(e => [e.innerText, e.getBoundingClientRect().bottom])"
    text, bottom = chromium.evaluate(boxes_script)[0]
    assert text.startswith(REASON.title)
    assert bottom < 900
    assert chromium.evaluate(CONTRAST)[0] >= 4.5
    assert chromium.complaints() == []
    assert chromium.requests() == [f"{web_server.url}/"]


@requires_chromium
@pytest.mark.parametrize("path", ["/", "/classify"])
def test_page_fits_phone_width(chromium: Browser, web_server: Server, path: str):
    chromium.open(web_server.url + path, width=360, height=800)
    assert chromium.evaluate("document.documentElement.scrollWidth") == 360
    assert chromium.evaluate(CLIPPED_TABLES) == []


@requires_chromium
def test_form_can_be_submitted_by_keyboard_alone(chromium: Browser, web_server: Server, image: Path):
    chromium.open(f"{web_server.url}/classify", width=1280)
    focused = []
    while "BUTTON" not in focused:
        press(chromium, "Tab", 9)
        focused.append(chromium.evaluate("document.activeElement.name || document.activeElement.tagName"))
        assert chromium.evaluate("getComputedStyle(document.activeElement).outlineStyle") == "solid"
    assert focused == ["A", "image", "frame", "where", "label", "BUTTON"]
    chromium.choose_file("[name=image]", image)
    press(chromium, "Enter", 13, "\r")
    await_result(chromium)
    assert "Result for image.png" in chromium.evaluate("document.querySelector('#result h2').innerText")
    assert 0 <= chromium.evaluate("document.querySelector('#result h2').getBoundingClientRect().top") < 900


def press(chromium: Browser, key: str, code: int, text: str = "") -> None:
    for kind in ("keyDown", "keyUp"):
        chromium.call("Input.dispatchKeyEvent", type=kind, key=key, windowsVirtualKeyCode=code, text=text)


@requires_chromium
def test_dropped_folder_is_submitted_as_one_case(chromium: Browser, case_release: Path, tmp_path: Path):
    for name in ("a/1.png", "a/2.png", "b/1.png"):
        (tmp_path / "study" / name).parent.mkdir(parents=True, exist_ok=True)
        Image.effect_noise((60, 60), 60).save(tmp_path / "study" / name)
    with serving(case_release, "--web") as server:
        chromium.open(f"{server.url}/classify", width=1280)
        centre = chromium.evaluate(
            "(() => { const field = document.querySelector('input[type=file]'); field.scrollIntoView();"
            " const box = field.getBoundingClientRect(); return [box.x + box.width / 2, box.y + box.height / 2] })()"
        )
        dropped = {"items": [], "files": [str(tmp_path / "study")], "dragOperationsMask": 1}
        for kind in ("dragEnter", "dragOver", "drop"):
            chromium.call("Input.dispatchDragEvent", type=kind, x=centre[0], y=centre[1], data=dropped)
        chosen = "[...document.querySelector('input[type=file]').files].map(file => file.name).sort()"
        deadline = time.monotonic() + 30
        while len(names := chromium.evaluate(chosen)) < 3:
            assert time.monotonic() < deadline
        text = submit(chromium)
    assert names == ["study/a/1.png", "study/a/2.png", "study/b/1.png"]
    assert "Result for 3 files" in text
    assert "of 3, weight" in text


@requires_chromium
def test_oversized_upload_shows_an_error_and_keeps_the_form(chromium: Browser, web_server: Server, tmp_path: Path):
    (tmp_path / "large.png").write_bytes(b"0" * (20 << 20))
    chromium.open(f"{web_server.url}/classify", width=1280)
    chromium.evaluate("document.forms[0].frame.value = 3")
    assert "too large" in submit(chromium, tmp_path / "large.png")
    assert chromium.evaluate("document.forms[0].frame.value") == "3"


def submit(chromium: Browser, *files: Path) -> str:
    """Send the form, and return the text of the results."""
    if files:
        chromium.choose_file("[name=image]", *files)
    meanwhile = chromium.evaluate(f"document.querySelector('form button').click(); [{PROGRESS}, {RESULT}]")
    assert [bool(text) for text in meanwhile] == [True, False], "a sign of work, and no earlier result"
    return await_result(chromium)


def await_result(chromium: Browser) -> str:
    return until(lambda: chromium.evaluate(RESULT), "the result", interval=0.05)


@requires_chromium
def test_back_and_forward_show_each_uploads_result(chromium: Browser, web_server: Server, image: Path, tmp_path: Path):
    shutil.copy(image, tmp_path / "second.png")
    chromium.open(f"{web_server.url}/classify", width=1280)
    first = submit(chromium, image, image)
    chromium.evaluate("document.querySelector('#result a').click()")
    second = submit(chromium, tmp_path / "second.png")
    assert ("second.png" in first, "second.png" in second) == (False, True)
    for step, expected in ((-1, first), (-1, first), (-1, ""), (3, second)):
        chromium.events.clear()
        chromium.evaluate(f"history.go({step})")
        chromium.wait_for("Page.navigatedWithinDocument")
        until(lambda expected=expected: chromium.evaluate(RESULT) == expected, "that entry's result", interval=0.05)
    assert chromium.complaints() == []


@requires_chromium
def test_page_says_that_the_server_is_gone(chromium: Browser, store: Path, image: Path):
    with serving(store, "--web") as server:
        chromium.open(f"{server.url}/classify", width=1280)
        submit(chromium, image)
    chromium.choose_file("[name=image]", image)
    chromium.evaluate("document.querySelector('form button').click()")
    until(lambda: chromium.evaluate(PROGRESS).startswith("No prediction"), "the error", interval=0.05)
    assert chromium.evaluate(RESULT) == ""


@requires_chromium
def test_each_chosen_file_gets_its_own_result_or_a_plain_sentence(
    chromium: Browser, web_server: Server, image: Path, tmp_path: Path
):
    Image.new("RGB", (8, 8), "darkred").save(tmp_path / "red.png")
    Image.effect_noise((60, 60), 60).save(tmp_path / "cut.jpg")
    os.truncate(tmp_path / "cut.jpg", 800)
    os.truncate(write_dicom(tmp_path / "cut.dcm", np.zeros((60, 60), np.uint8)), 2000)
    (tmp_path / "letter.pdf").write_text("%PDF-1.7")
    files = [image, *(tmp_path / name for name in ("cut.jpg", "red.png", "cut.dcm", "letter.pdf"))]
    chromium.open(f"{web_server.url}/classify", width=360)
    assert submit(chromium, *files).startswith("Results for 5 files")
    assert chromium.evaluate("document.documentElement.scrollWidth") == 360
    sections = chromium.evaluate("[...document.querySelectorAll('section[id]')].map(section => section.innerText)")
    damaged = "No prediction The file is damaged or incomplete. Export it again."
    assert [" ".join(sections[index].split()) for index in (1, 3, 4)] == [
        f"Result for cut.jpg {damaged}",
        f"Result for cut.dcm {damaged}",
        "Result for letter.pdf No prediction The file is not an image, or is in a format that cannot be read.",
    ]
    assert [submit(chromium, files[index]) for index in (0, 2)] == [sections[0], sections[2]]
    assert "Choose at most 20 at a time." in submit(chromium, *[image] * 21)


@requires_chromium
def test_form_keeps_the_model_and_options_for_the_next_image(
    chromium: Browser, store: Path, image: Path, tmp_path: Path
):
    shutil.copytree(store, tmp_path / "two", symlinks=True)
    (tmp_path / "two/releases/other").symlink_to("lesions-2")
    (tmp_path / "empty.png").touch()
    choices = {"model": "other", "frame": "1", "label": CLASSES[1]}
    with serving(tmp_path / "two", "--web") as server:
        chromium.open(f"{server.url}/classify", width=1280)
        for name, value in choices.items():
            chromium.evaluate(f"document.forms[0].{name}.value = {json.dumps(value)}")
        chromium.evaluate("document.forms[0].where.click()")
        for file in (image, tmp_path / "empty.png", image):
            result = submit(chromium, file)
            assert chromium.evaluate("Object.fromEntries(new FormData(document.forms[0]))") == choices | {"image": {}}
    assert "Prediction of lesions-2" in result


@requires_chromium
def test_result_stays_when_its_links_are_followed(chromium: Browser, web_server: Server, image: Path):
    chromium.open(f"{web_server.url}/classify", width=1280)
    result = submit(chromium, image, image)
    for index in range(chromium.evaluate("document.links.length")):
        chromium.call("Runtime.evaluate", expression=f"document.links[{index}].click()", userGesture=True)
    report = f"{web_server.url}/releases/lesions-1/report.html"
    (tab,) = until(
        lambda: [tab for tab in chromium.call("Target.getTargets")["targetInfos"] if tab["url"] == report], "a new tab"
    )
    chromium.call("Target.closeTarget", targetId=tab["targetId"])
    chromium.events.clear()
    chromium.evaluate("history.back()")
    chromium.wait_for("Page.navigatedWithinDocument")
    assert chromium.evaluate("document.querySelector('#result').innerText") == result


@requires_chromium
@pytest.mark.parametrize("path", ["/nothing", "/releases/lesions-9/report.html", "/releases/lesions-1/x/y"])
def test_wrong_address_shows_a_page_with_a_link_to_the_start(chromium: Browser, web_server: Server, path: str):
    chromium.open(web_server.url + path, width=1280)
    assert chromium.evaluate("document.querySelector('h1').innerText") == "Not Found"
    assert chromium.evaluate("document.links[0].href") == f"{web_server.url}/"


def test_api_answers_with_json_although_a_client_accepts_html(web_server: Server):
    for path in ("/v2/models/other", "/api/v1/nothing"):
        assert web_server.request(path, Accept="text/html, */*").content.keys() == {"error"}


@requires_chromium
def test_page_says_after_a_withdrawal_that_nothing_is_served_why_and_who_must_act(chromium: Browser, tmp_path: Path):
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY, evaluation=evaluation(north=False))
    (withdrawn,), (revoked,) = withdraw([NORTH], [ready], "north", at(9))
    sentence = "Collecting: waiting for south"
    waiting = policy().with_status(waiting_for=sentence)
    view = View(policies=(waiting,), vectors=(withdrawn, SOUTH), versions=(revoked,))
    (tmp_path / "releases").mkdir()
    build_overview(view, {BASE.digest: BASE}).write(tmp_path)
    with serving(tmp_path, "--web") as server:
        chromium.open(server.url, width=1280)
        first_box = chromium.evaluate("document.querySelector('h2 + .box.bad').innerText")
        assert "not evaluated" not in chromium.evaluate("document.body.innerText")
        chromium.open(f"{server.url}/releases/{revoked.name}/report.html", width=1280)
        text = chromium.evaluate("document.body.innerText")
        assert ("north-1 was withdrawn" in text, "must no longer be used" in text) == (True, True)
    assert first_box.startswith("No model is served")
    assert f"{revoked.name} was revoked: north-1 was withdrawn." in first_box
    assert sentence in first_box


@requires_chromium
def test_page_names_who_must_act_during_an_update_and_after_a_withdrawal(chromium: Browser, tmp_path: Path):
    planner = Planner(expectedMembers=[*"abc"])
    missing = "[...document.querySelectorAll('dt')].find(term => term.innerText == 'Missing').nextElementSibling"

    def awaited() -> list[str]:
        state = planner.state
        view = View(policies=(state.policy,), vectors=tuple(state.vectors), versions=state.versions)
        build_overview(view, {BASE.digest: BASE}).write(tmp_path)
        chromium.open(server.url, width=1280)
        return chromium.evaluate(f"[...{missing}.querySelectorAll('strong')].map(names => names.innerText)")

    (tmp_path / "releases").mkdir()
    with serving(tmp_path, "--web") as server:
        planner.upload("abc")
        planner.retrain("a")
        assert awaited() == ["b, c"]
        planner.retrain("bc")
        assert awaited() == ["a, b, c"]
        planner.evaluate("abc")
        assert awaited() == []
        planner.withdraw("a")
        planner.have_nothing_new("bc")
        assert awaited() == ["a", "b, c"]
        assert "cohort: b, c must train again" in chromium.evaluate("document.body.innerText")
        planner.top_up("b")
        planner.top_up("c")
        planner.finish("bc")
        assert awaited() == ["a"]


@requires_chromium
@pytest.mark.parametrize(("critical", "marks"), [(FINDINGS[0], 4), (FINDINGS[1], 0)])
def test_multilabel_results_mark_only_a_positive_for_the_critical_class(
    chromium: Browser, image: Path, tmp_path: Path, critical: str, marks: int
):
    release = notice_bright(release_multilabel(tmp_path, {}), tmp_path / "with detector", limit=255)
    content = json.loads((release / "release.json").read_bytes())
    content["evaluation"]["byClass"] = [
        {"points": {name: {"threshold": 2 * index} for name in ("sensitivity95", "specificity90")}}
        for index in range(len(FINDINGS))
    ]
    write_json(release / "release.json", content | {"about": {"critical": critical}})
    write_checksums(release)
    with serving(release, "--web") as server:
        chromium.open(f"{server.url}/classify", width=360)
        text = submit(chromium, image, image)
    assert text.count(f"Positive for {FINDINGS[0]}") == 4, "in the list, and with each file"
    assert chromium.evaluate("document.querySelectorAll('mark').length") == marks
    assert chromium.evaluate(CONTRAST)[0] >= 4.5
