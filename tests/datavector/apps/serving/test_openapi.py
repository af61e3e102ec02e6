"""Real responses of /api/v1, against the OpenAPI description that the same server publishes."""

import json

import jsonschema
import pytest
from PIL import Image
from typer.testing import CliRunner

import datavector
from datavector.commands.main import command_line
from datavector.release.checksums import write_checksums
from tests.datavector.inference.edited_releases import notice_bright
from tests.datavector.inference.sample_results import write_prevalence
from tests.datavector.release.samples import CLASSES, release_multilabel

PATH = "/api/v1/predict"


def request_and_validate(server, body, suffix=""):
    description = server.request("/api/v1/openapi.json").content
    for schema in description["components"]["schemas"].values():
        if "properties" in schema:
            schema["additionalProperties"] = False  # every key must be described
    status, content = server.request(PATH + suffix, body)
    schema = description["paths"][PATH]["post"]["responses"][str(status)]["content"]["application/json"]["schema"]
    jsonschema.validate(content, schema | {"components": description["components"]})
    return content


def test_server_command_and_python_give_the_same_result(server, make_release, image):
    release = make_release("brain-1")
    served = request_and_validate(server, image.read_bytes(), "/brain?frame=1") | {"file": str(image)}
    printed = CliRunner().invoke(command_line(), ["predict", str(release), str(image), "--unsigned"]).stdout
    assert [served] == [json.loads(printed)] == datavector.load_release(release, unsigned=True).classify(image)


@pytest.mark.parametrize(("size", "suffix"), [(9, ""), (9, "/other"), (9, "?frame=x"), (1 << 21, "")])
def test_errors_are_described(server, size, suffix):
    assert request_and_validate(server, bytes(size), suffix).keys() == {"error"}


def test_decisions_and_foreign_images_are_described(serve, make_release, tmp_path):
    release = notice_bright(make_release("brain-1"), tmp_path / "release")
    description = json.loads((release / "release.json").read_bytes())
    calibration = {"intercept": 0, "slope": 1, "gap": 0}
    description["evaluation"]["byClass"] = [{"points": {"specificity90": {"threshold": 0}}, "calibration": calibration}]
    (release / "release.json").write_text(json.dumps(description))
    write_checksums(release)
    server = serve(release, "--prevalence", write_prevalence(tmp_path / "here.json", dict.fromkeys(CLASSES, 9)))
    results = {}
    for colour in ("black", "white"):
        Image.new("RGB", (8, 8), colour).save(tmp_path / "image.png")
        results[colour] = request_and_validate(server, (tmp_path / "image.png").read_bytes())
    (positive,) = (entry for entry in results["black"]["classes"] if entry["decision"] == "positive")
    assert {"calibrated_probability", "prevalence_adjusted_probability"} < positive.keys()
    assert results["white"]["status"] == "out_of_distribution"


def test_cases_and_findings_are_described(serve, case_release, image, tmp_path):
    case = request_and_validate(serve(case_release), image.read_bytes())
    assert case["classes"][0]["key_image"] == {"index": 0, "weight": 1}
    findings = request_and_validate(serve(release_multilabel(tmp_path, {})), image.read_bytes())
    assert findings["model"]["task"] == "multilabel"


def test_every_object_is_open_to_new_keys(server):
    schemas = server.request("/api/v1/openapi.json").content["components"]["schemas"]
    assert [name for name, schema in schemas.items() if schema.get("additionalProperties") is not True] == ["Result"]
    assert "properties" not in schemas["Result"]
