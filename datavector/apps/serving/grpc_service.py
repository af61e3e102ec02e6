"""KServe's v2 inference protocol over gRPC, with the protobuf messages of Triton's client."""

import asyncio
import logging
import socket
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

import grpc
import numpy as np
from tritonclient.grpc import service_pb2 as messages

from datavector.apps.serving.auth import TOKEN_REQUIRED_MESSAGE, Certificate, Tokens
from datavector.apps.serving.memory_budget import MEBIBYTE
from datavector.apps.serving.metrics import PREDICTIONS
from datavector.apps.serving.model_pool import ModelPool
from datavector.apps.serving.v2_protocol import (
    EXTENSIONS,
    describe_output,
    model_config,
    model_metadata,
    only_input,
    parameters,
    parse_images,
    repository_index,
    resolve_outputs,
    select_outputs,
    serialize_tensor,
    statistics,
)
from datavector.errors import DataVectorError, NotFound, NotReady, UsageError

logger = logging.getLogger(__name__)

SERVICE_NAME = "inference.GRPCInferenceService"
RPC_NAMES = (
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
HEALTH_CALLS = ("ServerLive", "ServerReady")  # Kubernetes' probes need no token
GRPC_CODES: dict[type[DataVectorError], grpc.StatusCode] = {
    NotFound: grpc.StatusCode.NOT_FOUND,
    NotReady: grpc.StatusCode.UNAVAILABLE,
}
# By datatype, the protobuf field that holds a tensor's values if the client does not send raw bytes.
CONTENT_FIELDS = {"UINT8": "uint_contents", "FP32": "fp32_contents"}


class GrpcServer:
    """The gRPC server.

    Args:
        address: HOST:PORT.
        certificate: for TLS.
    """

    def __init__(
        self,
        models: ModelPool,
        address: str,
        *,
        max_request_mib: int,
        max_connection_age_seconds: int,
        tokens: Tokens | None,
        certificate: Certificate | None,
    ) -> None:
        limit = max_request_mib * MEBIBYTE
        options = [
            ("grpc.max_receive_message_length", limit),
            ("grpc.max_send_message_length", limit),
            ("grpc.max_connection_age_ms", max_connection_age_seconds * 1000),  # running calls finish, however long
            ("grpc.so_reuseport", 0),  # else two servers share a port, and each gets some of the calls
        ]
        self._server = grpc.aio.server(options=options)
        self._host = address.rpartition(":")[0]
        self._running_calls = set[asyncio.Task[Any]]()
        handlers = {name: self._handler(name, models, tokens) for name in RPC_NAMES}
        self._server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE_NAME, handlers)])
        try:
            if certificate:
                self._port = self._server.add_secure_port(address, certificate.grpc_credentials())
            else:
                self._port = self._server.add_insecure_port(address)
        except RuntimeError as error:
            raise UsageError(f"{address} cannot be listened on", remedy="give a free HOST:PORT with --grpc") from error

    async def start(self) -> None:
        await self._server.start()
        logger.info("gRPC on %s:%d", self._host, self._port)

    async def stop(self, grace_seconds: float) -> None:
        """Let the running calls finish, and end all others with UNAVAILABLE, which clients retry.

        gRPC's own shutdown gives CANCELLED to calls that have yet to reach their handler, and it cannot stop accepting
        calls first. So the connections are closed before it begins.
        """
        if self._running_calls:
            await asyncio.wait(self._running_calls, timeout=grace_seconds)
        _close_sockets(self._port)
        _close_sockets(self._port)  # connections that were accepted meanwhile
        await self._server.stop(None)

    def _handler(self, name: str, models: ModelPool, tokens: Tokens | None) -> grpc.RpcMethodHandler:
        """Create the handler of one RPC. It checks the token, and maps errors to status codes."""
        response_type = getattr(messages, f"{name}Response")

        async def call(request: Any, context: Any) -> Any:
            if task := asyncio.current_task():  # it ends once the response is sent
                self._running_calls.add(task)
                task.add_done_callback(self._running_calls.discard)
            authorization = str(dict(context.invocation_metadata()).get("authorization", ""))
            if tokens and name not in HEALTH_CALLS and not tokens.is_authorized(authorization):
                await context.abort(grpc.StatusCode.UNAUTHENTICATED, f"{TOKEN_REQUIRED_MESSAGE} as metadata")
            try:
                return response_type(**await _dispatch(models, name, request))
            except DataVectorError as error:
                await context.abort(GRPC_CODES.get(type(error), grpc.StatusCode.INVALID_ARGUMENT), str(error))

        request_type = getattr(messages, f"{name}Request")
        return grpc.unary_unary_rpc_method_handler(call, request_type.FromString, response_type.SerializeToString)


def _close_sockets(port: int) -> None:
    """Shut down this process's listening socket on a port, and its connections. gRPC gives no access to them."""
    for path in Path("/dev/fd").iterdir():
        with suppress(OSError), socket.fromfd(int(path.name), socket.AF_INET6, socket.SOCK_STREAM) as endpoint:
            if endpoint.getsockname()[1:2] == (port,):
                endpoint.shutdown(socket.SHUT_RDWR)


async def _dispatch(models: ModelPool, name: str, request: Any) -> dict[str, Any]:
    """Return the fields of the response to the RPC `name`."""
    match name:
        case "ServerLive":
            return {"live": models.live}
        case "ServerReady":
            return {"ready": models.ready}
        case "ServerMetadata":
            return {"name": "datavector", "version": version("datavector"), "extensions": EXTENSIONS}
        case "RepositoryIndex":
            return {"models": repository_index(models)}
        case "ModelInfer":
            return await _infer(models, request)
        case "ModelStatistics":
            return {"model_stats": statistics(models, request.name, request.version)}
    served = models.find(request.name, request.version)
    if name == "ModelConfig":
        return {"config": model_config(served.name, served.model)}
    return {"ready": True} if name == "ModelReady" else model_metadata(served.name, served.model)


async def _infer(models: ModelPool, request: Any) -> dict[str, Any]:
    served = models.find(request.model_name, request.model_version)
    with PREDICTIONS.counting_failure(served.version, "v2_grpc"):
        tensor = only_input(request.inputs)
        numbers = getattr(tensor.contents, CONTENT_FIELDS.get(tensor.datatype, "uint_contents"))
        data = memoryview(request.raw_input_contents[0]) if request.raw_input_contents else np.array(numbers)
        images = parse_images(tensor.name, tensor.datatype, list(tensor.shape), data, served.model.input)
        # Triton's classification extension: the number of top classes to return per output; 0 for raw values.
        top_k_by_output = {output.name: output.parameters["classification"].int64_param for output in request.outputs}
        requested = resolve_outputs(top_k_by_output, served.model)
        all_outputs = await models.infer(served, images)
    served.count("v2_grpc", all_outputs)
    outputs = select_outputs(all_outputs, requested, served.model)
    return {
        "model_name": served.name,
        "model_version": served.version,
        "id": request.id,
        "parameters": {
            name: messages.InferParameter(string_param=text) for name, text in parameters(served.model).items()
        },
        "outputs": [describe_output(name, values) for name, values in outputs.items()],
        "raw_output_contents": [serialize_tensor(values) for values in outputs.values()],
    }
