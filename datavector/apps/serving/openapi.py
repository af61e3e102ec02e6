"""The OpenAPI description of `/api/v1`. Its schemas are generated from `datavector.inference.result_types`."""

from functools import cache
from typing import Annotated, Any

from pydantic import ConfigDict, Field, TypeAdapter

from datavector.inference.result_text import DISCLAIMER
from datavector.inference.result_types import Classified, OutOfDistribution

PREDICT_PATH = "/api/v1/predict"
OPENAPI_PATH = "/api/v1/openapi.json"
SUCCESS = (
    "Check `status` first: an out-of-distribution input has no `classes`. Later versions may add keys, but no values "
    "to the enums. With DICOM input and `Accept: application/dicom`, the response is multipart/related instead: a "
    "structured report and a result page."
)
ERRORS = {
    "400": "The request is invalid, or the image cannot be decoded.",
    "401": "The token is missing or wrong.",
    "404": "There is no such model.",
    "406": "DICOM output was requested, but the server cannot write it.",
    "408": "The upload stalled.",
    "413": "The request is too large, or has too many files.",
    "415": "The content encoding is neither gzip nor deflate.",
    "503": "No model can be used now, for example after a revocation. Retry later.",
}
ERROR_SCHEMA = {
    "type": "object",
    "required": ["error"],
    "properties": {"error": {"type": "string", "description": "What is wrong, and what to do. For people."}},
}
FILE_SCHEMA = {"type": "string", "format": "binary"}
REQUEST_BODY = {
    "required": True,
    "description": "A JPEG, PNG, TIFF or DICOM file. For a case-level model, the files of one study, a zip of them, or "
    "one multi-frame file. Other models take exactly one file. If your generated client sends "
    "only one file, zip the study. In a form, each part needs a file name.",
    "content": {
        "application/octet-stream": {"schema": FILE_SCHEMA},
        "multipart/form-data": {
            "schema": {"type": "object", "properties": {"file": {"type": "array", "items": FILE_SCHEMA}}}
        },
    },
}
NAME = {
    "name": "name",
    "in": "path",
    "required": True,
    "description": "The model's name, as `GET /v2/models` lists it under `models`.",
    "schema": {"type": "string"},
}
FRAME = {
    "name": "frame",
    "in": "query",
    "description": "The image of a multi-frame file, from 1. Not for case-level models.",
    "schema": {"type": "integer", "minimum": 1},
}
SERIES = {
    "name": "series",
    "in": "query",
    "description": "For case-level models, the SeriesDescription to use. By default the series with the most images.",
    "schema": {"type": "string"},
}


@cache
def describe_api() -> dict[str, Any]:
    response = Annotated[Classified | OutOfDistribution, Field(discriminator="status")]
    adapter = TypeAdapter[object](response, config=ConfigDict(use_attribute_docstrings=True))
    result = adapter.json_schema(ref_template="#/components/schemas/{model}")
    schemas = result.pop("$defs") | {"Result": result, "Error": ERROR_SCHEMA}
    for name, schema in schemas.items():
        if "properties" in schema:  # otherwise generated Go and Java clients reject a key that is added later
            schemas[name] = schema | {"additionalProperties": True}
    return {
        "openapi": "3.1.0",
        "info": {"title": "DataVector predictions", "version": "1", "description": DISCLAIMER},
        "paths": {
            PREDICT_PATH: _operation("predict", "Classify an image or a study with the default model"),
            f"{PREDICT_PATH}/{{name}}": _operation("predictWithModel", "Classify it with a named model", NAME),
        },
        "security": [{"token": []}, {}],
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    }


def _operation(identifier: str, summary: str, *parameters: object) -> dict[str, Any]:
    success = _response(SUCCESS, "Result")
    success["content"]["multipart/related"] = {}  # no schema, so that `Result` stays the only return type
    errors = {status: _response(description, "Error") for status, description in ERRORS.items()}
    operation = {
        "operationId": identifier,
        "summary": summary,
        "parameters": [*parameters, FRAME, SERIES],
        "requestBody": REQUEST_BODY,
        "responses": {"200": success, **errors},
    }
    return {"post": operation, "put": operation | {"operationId": f"{identifier}ByPut"}}


def _response(description: str, schema: str) -> dict[str, Any]:
    content = {"application/json": {"schema": {"$ref": f"#/components/schemas/{schema}"}}}
    return {"description": description, "content": content}
