"""The v2 inference protocol over gRPC. Its messages are those of Triton's client."""

from __future__ import annotations

from importlib.metadata import version
from typing import Any

import grpc
import numpy as np
from tritonclient.grpc import service_pb2 as messages

from datavector.errors import DataVectorError, NotFound, NotReady, UsageError
from datavector.serving.auth import NO_TOKEN, Certificate, Tokens
from datavector.serving.memory_budget import MEBIBYTE
from datavector.serving.model_pool import Models
from datavector.serving.v2_protocol import (
    EXTENSIONS,
    choose,
    configure,
    describe,
    describe_output,
    images_of,
    in_binary,
    index,
    only_input,
    parameters,
    statistics,
    wanted_outputs,
)
from datavector.utils.console import print_line

INFERENCE = "inference.GRPCInferenceService"
CALLS = (
    "ServerLive",
    "ServerReady",
    "ServerMetadata",
    "RepositoryIndex",
    "ModelReady",
    "ModelMetadata",
    "ModelConfig",
    "ModelStatistics",
    "ModelInfer",
)
HEALTH_CALLS = ("ServerLive", "ServerReady")  # probes ask without a token
GRPC_CODES: dict[type[DataVectorError], grpc.StatusCode] = {
    NotFound: grpc.StatusCode.NOT_FOUND,
    NotReady: grpc.StatusCode.UNAVAILABLE,
}
CONTENTS = {"UINT8": "uint_contents", "FP32": "fp32_contents"}  # where a request has numbers that are not raw bytes


async def start_grpc(
    models: Models, address: str, *, largest: int, tokens: Tokens | None, certificate: Certificate | None
) -> grpc.aio.Server:
    """A running server; the arguments are as for `datavector.serving.http.make_app`."""
    limit = largest * MEBIBYTE
    options = [
        ("grpc.max_receive_message_length", limit),
        ("grpc.max_send_message_length", limit),
        ("grpc.so_reuseport", 0),  # else two servers share a port, and each gets some of the calls
    ]
    server = grpc.aio.server(options=options)
    calls = {name: _handler(name, models, tokens) for name in CALLS}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(INFERENCE, calls)])
    try:
        if certificate:
            port = server.add_secure_port(address, certificate.for_grpc())
        else:
            port = server.add_insecure_port(address)
    except RuntimeError as error:
        raise UsageError(f"{address} cannot be listened on", remedy="give a free HOST:PORT with --grpc") from error
    await server.start()
    print_line(f"gRPC on {address.rpartition(':')[0]}:{port}")
    return server


def _handler(name: str, models: Models, tokens: Tokens | None) -> grpc.RpcMethodHandler:
    """A call of the protocol. It refuses who brings no token, and says errors as the protocol does."""
    reply = getattr(messages, f"{name}Response")

    async def call(request: Any, context: Any) -> Any:
        sent = dict(context.invocation_metadata())
        if tokens and name not in HEALTH_CALLS and not tokens.admit(str(sent.get("authorization", ""))):
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, f"{NO_TOKEN} as metadata")
        try:
            return reply(**await _answer(models, name, request))
        except DataVectorError as error:
            await context.abort(GRPC_CODES.get(type(error), grpc.StatusCode.INVALID_ARGUMENT), str(error))

    request = getattr(messages, f"{name}Request")
    return grpc.unary_unary_rpc_method_handler(call, request.FromString, reply.SerializeToString)


async def _answer(models: Models, name: str, request: Any) -> dict[str, Any]:
    """The fields of the reply to a call of CALLS."""
    match name:
        case "ServerLive":
            return {"live": True}
        case "ServerReady":
            return {"ready": models.ready}
        case "ServerMetadata":
            return {"name": "datavector", "version": version("datavector"), "extensions": EXTENSIONS}
        case "RepositoryIndex":
            return {"models": index(models)}
        case "ModelInfer":
            return await _infer(models, request)
        case "ModelStatistics":
            return {"model_stats": statistics(models, request.name, request.version)}
    served = models.find(request.name, request.version)
    if name == "ModelConfig":
        return {"config": configure(served.name, served.model)}
    return {"ready": True} if name == "ModelReady" else describe(served.name, served.model)


async def _infer(models: Models, request: Any) -> dict[str, Any]:
    served = models.find(request.model_name, request.model_version)
    tensor = only_input(request.inputs)
    numbers = getattr(tensor.contents, CONTENTS.get(tensor.datatype, "uint_contents"))
    data = memoryview(request.raw_input_contents[0]) if request.raw_input_contents else np.array(numbers)
    images = images_of(tensor.name, tensor.datatype, list(tensor.shape), data, served.model.input)
    named = {each.name: each.parameters["classification"].int64_param for each in request.outputs}
    wanted = wanted_outputs(named, served.model)
    outputs = choose(await models.ask(served, images), wanted, served.model)
    return {
        "model_name": served.name,
        "model_version": served.version,
        "id": request.id,
        "parameters": {
            name: messages.InferParameter(string_param=text) for name, text in parameters(served.model).items()
        },
        "outputs": [describe_output(name, values) for name, values in outputs.items()],
        "raw_output_contents": [in_binary(values) for values in outputs.values()],
    }
