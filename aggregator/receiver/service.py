"""The receiver: the one service that agents dial, over mutual TLS 1.3. It never imports torch.

It tells a hospital its name and the policies, hands out base models and releases, and takes vectors, visits and
withdrawals. The reconciliation decides what follows from them: the receiver only calls `wake`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import grpc
from google.protobuf.descriptor import MethodDescriptor

from aggregator.control.generations import last_generation
from aggregator.control.status import ON_HOLD, guarded
from aggregator.receiver.access_log import LastSeen
from aggregator.receiver.auth import Behaviour, Call, CallGate, only_reads
from aggregator.receiver.evaluation_visits import Visits
from aggregator.receiver.metrics import Metrics
from aggregator.receiver.offline import Gated, PostOffice
from aggregator.receiver.private_visits import GuestVisits
from aggregator.receiver.resource_view import Records
from aggregator.receiver.tls_credentials import ServerKeys
from aggregator.receiver.training_requests import Trainings
from aggregator.receiver.upload_stream import SHA256
from aggregator.receiver.uploads import Uploads, announced, remember_sha256
from aggregator.resources.common import Said
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector, last_sequence
from aggregator.resources.version import ModelVersion, Phase, newest_ready, newest_served
from aggregator.settings import Limits, ReceiverSettings
from aggregator.store.files import Store, find_bases
from aggregator.store.inbox import VIEW
from aggregator.store.restore_hold import RestoreHold
from datavector.artifacts.base_model import DIGEST, FILES, BaseModel
from datavector.errors import BaseModelError, NotFound, NotReady, OtherVersion, ProtocolError, Replaced, UsageError
from datavector.wire.upload_chunks import CHUNK, MAX_MESSAGE, read_request
from datavector.wire.v1 import exchange_pb2
from datavector.wire.v1.exchange_pb2 import (
    BeginUploadReply,
    BeginVisitReply,
    BeginVisitRequest,
    Chunk,
    DescribeReleaseReply,
    DescribeReleaseRequest,
    DescribeReply,
    DescribeRequest,
    FetchRequest,
    FileInfo,
    ListTasksReply,
    ListTasksRequest,
    Network,
    PolicyInfo,
    UploadOpen,
    UploadReply,
    UploadRequest,
    VectorInfo,
    VisitReply,
    VisitReport,
    Withdrawn,
    WithdrawReply,
    WithdrawRequest,
)

MODELS = (".onnx", ".safetensors")  # files whose downloads are logged, unlike those of labels and cards
SERVICE = exchange_pb2.DESCRIPTOR.services_by_name["Exchange"]
GONE = ("Meet", "BeginStatistics", "SendStatistics", "Evaluate")  # old agents call them for tasks


class Receiver:
    """Serves the Exchange service.

    All state is touched in the event loop's thread only, so a step without `await` is atomic.

    Args:
        wake: called after every commit, withdrawal and visit.

    Attributes:
        records: the policies, vectors and versions that it knows.
        port: the port that it listens on, once started.
    """

    def __init__(
        self,
        store: Store,
        settings: ReceiverSettings,
        wake: Callable[[], None],
        metrics: Metrics | None = None,
    ) -> None:
        self.store = store
        self.records = Records(store.root)
        self.settings = settings
        self.metrics = metrics or Metrics()
        self.metrics.inbox.set_function(self.records.waiting)
        self.port = 0
        self._wake = wake
        self._seen = LastSeen(store.root / "seen")
        self._gate = CallGate(settings.tls, settings.limits, self.metrics, self._seen.note)
        self._bases: dict[str, BaseModel] = {}
        self._uploads = Uploads(store, self.records, self.metrics, wake, settings.limits)
        self._visits = Visits(store, self.records, self.metrics, wake)
        self._guests = GuestVisits(store, self.records, self.metrics, wake)
        self._trainings = Trainings()
        self._hold = RestoreHold(store, wake)
        self._guard: Said = {}  # as it was last told
        self._server: grpc.aio.Server | None = None
        self._watching: list[asyncio.Task[None]] = []

    def missing(self) -> str:
        """The paths of files that the receiver needs and that are not there yet; empty if all are there."""
        absent = [] if self.records.has_view() else [self.store.root / VIEW]
        deny_list = self.settings.tls.deny_list
        if deny_list and not deny_list.exists():
            absent.append(deny_list)
        return ", ".join(map(str, absent))

    async def start(self) -> str:
        """Begins to listen.

        Returns:
            address:port.
        """
        tls, listen = self.settings.tls, self.settings.listen
        if self._gate.deny_list:
            self._gate.deny_list.require_clear()
        keys = ServerKeys(tls)
        self.metrics.certificate_expiry.set_function(keys.expiry)
        self._bases = {base.digest: base for base in await asyncio.to_thread(self.store.bases)}
        self._server = grpc.aio.server(options=_options(self.settings.limits))
        self._server.add_generic_rpc_handlers((self._handlers(),))
        try:
            self.port = self._server.add_secure_port(listen, keys.credentials())
        except RuntimeError as error:
            raise UsageError(
                f"{listen} cannot be listened on", remedy="give address:port, such as 0.0.0.0:8443, with a free port"
            ) from error
        await self._server.start()
        self._watching = [
            asyncio.create_task(keys.watch(), name="watch the certificate"),
            asyncio.create_task(self._gate.watch(), name="end the calls of those who are denied"),
            asyncio.create_task(self._hold.watch(), name="end the hold after a restore"),
        ]
        return f"{listen.rpartition(':')[0]}:{self.port}"

    async def stop(self, grace: float | None = 5) -> None:
        """Takes no new calls, gives running ones `grace` seconds, and finishes commits."""
        for task in self._watching:
            task.cancel()
        if self._server:
            await self._server.stop(grace)
        await self._uploads.finish_commits()

    @property
    def guard(self) -> Said:
        """The condition with which policies tell of the deny list; empty if there is no list."""
        deny_list = self._gate.deny_list
        if deny_list is None:
            return {}
        return guarded(deny_list.trouble, deny_list.entries, hospitals=self.store.hospitals())

    def count(self) -> None:
        """Sets the metrics of objects and hospitals to the present numbers. Calls `wake` if `guard` has changed."""
        self.metrics.count_objects(self.records.vectors(), self.records.versions())
        left = self.records.left()
        if deny_list := self._gate.deny_list:
            deny_list.look()
            self._seen.forget(deny_list.entries)
            if self.guard != self._guard:
                self._guard = self.guard
                self._wake()
        self.metrics.last_seen.times = {name: time for name, time in self._seen.times.items() if name not in left}

    def _handlers(self) -> grpc.GenericRpcHandler:
        """Every method of the service with its behaviour behind the gate."""
        behaviours: dict[str, Behaviour] = {
            "Describe": self._describe,
            "Fetch": self._fetch,
            "BeginUpload": self._begin_upload,
            "Upload": self._upload,
            "Withdraw": self._withdraw,
            "PreviewWithdrawal": self._preview_withdrawal,
            "RepeatWithdrawal": self._repeat_withdrawal,
            "BeginVisit": self._begin_visit,
            "CompleteVisit": self._complete_visit,
            "DescribeRelease": self._describe_release,
            "ListTasks": self._list_tasks,
        }
        gated = {
            name: self._gate(name, run, reads_first=not SERVICE.methods_by_name[name].client_streaming)
            for name, run in behaviours.items()
        }
        office = PostOffice(behaviours, {**gated}, self._gate, self._uploads.discard, self.settings, self.store)
        gated["Post"] = self._gate("Post", office.take, reads_first=False)
        handlers = {name: _handler(SERVICE.methods_by_name[name], run) for name, run in gated.items()}
        for name in GONE:
            handlers[name] = grpc.stream_stream_rpc_method_handler(self._gate(name, _refuse_gone, reads_first=False))
        return grpc.method_handlers_generic_handler(SERVICE.full_name, handlers)

    # --- Base models, releases, files

    async def _describe(self, _: DescribeRequest, call: Call) -> DescribeReply:
        policies = []
        for policy in self.records.policies():
            base = await self._base_of(policy)
            ready = newest_ready(self._versions(policy.name))
            policies.append(
                PolicyInfo(
                    name=policy.name,
                    base_digest=base.digest if base else "",
                    base_files=await _infos({name: base.path / name for name in FILES}) if base else (),
                    waiting_for=policy.status.waiting_for,
                    ready_version=ready.name if ready else "",
                    last_sequence=last_sequence(self.records.vectors(), call.hospital, base.digest) if base else 0,
                    looks=self._guests.looks(call.hospital),
                )
            )
        return DescribeReply(hospital=call.hospital, policies=policies)

    async def _describe_release(self, request: DescribeReleaseRequest, _: Call) -> DescribeReleaseReply:
        self._require_no_hold()
        policy = request.policy or self._only_policy()
        versions = self._versions(policy)
        version = (newest_ready if request.newest else newest_served)(versions)
        if version is None:
            known = self.records.by_name(MergePolicy).get(policy)
            waiting_for = known.status.waiting_for if known else ""
            raise NotReady(
                f"policy {policy!r} has no {'served' if newest_ready(versions) else 'Ready'} version"
                + (f" ({waiting_for})" if waiting_for else ""),
                remedy="try again later",
            )
        try:
            files = await _infos(self._release_files(version.name))
        except FileNotFoundError:
            raise NotReady(f"{version.name!r} was revoked just now", remedy="try again") from None
        return DescribeReleaseReply(version=version.name, files=files)

    async def _fetch(self, request: FetchRequest, call: Call) -> None:
        if not call.hospital and request.WhichOneof("source") != "release":
            raise only_reads()
        path = await self._source(request)
        if path.suffix in MODELS:
            call.note(file=request.file, base=request.base_digest, version=request.visit or request.release)
        size = path.stat().st_size
        if request.offset > size:
            raise ProtocolError(
                f"{request.file} has {size} bytes, none at {request.offset}", remedy="fetch it from its start"
            )
        with path.open("rb", buffering=0) as file:
            file.seek(request.offset)
            while block := await asyncio.to_thread(file.read, CHUNK):
                if version := request.visit or request.release:
                    self._require_ready(version)  # a withdrawal ends the download in the middle
                await call.write(Chunk(data=block))
                self.metrics.fetched_bytes.inc(len(block))

    async def _source(self, request: FetchRequest) -> Path:
        """The file that a request names. Only names that this store has are made into paths."""
        match request.WhichOneof("source"):
            case "base_digest":
                base = await self._base(request.base_digest)
                files = {name: base.path / name for name in FILES}
            case "visit":
                weights = self.store.weights(self._require_ready(request.visit).name)
                files = {weights.name: weights}
            case "release":
                files = self._release_files(request.release)
            case _:
                files = {}
        path = files.get(request.file)
        if path is None or not path.is_file():
            raise NotFound(
                f"there is no file {request.file!r} in what was asked for", remedy="fetch a file of its list"
            )
        return path

    def _release_files(self, name: str) -> dict[str, Path]:
        folder = self.store.release(self._require_ready(name).name)
        paths = sorted(path for path in folder.rglob("*") if path.is_file() and not path.name.startswith("."))
        return {path.relative_to(folder).as_posix(): path for path in paths}

    def _require_no_hold(self) -> None:
        if self.store.is_on_hold():
            raise NotReady(ON_HOLD, remedy="try again later")

    def _require_ready(self, name: str) -> ModelVersion:
        self._require_no_hold()
        version = self.records.by_name(ModelVersion).get(name)
        if version is None or version.status.phase is not Phase.READY:
            raise NotReady(f"{name!r} is no Ready version", remedy="ask for the newest: datavector release fetch")
        return version

    def _versions(self, policy: str) -> list[ModelVersion]:
        """The versions of a policy that may be offered."""
        if self.store.is_on_hold():
            return []
        return [version for version in self.records.versions() if version.spec.policy_ref == policy]

    def _only_policy(self) -> str:
        names = sorted(policy.name for policy in self.records.policies())
        if len(names) != 1:
            raise NotFound(f"there are {len(names)} policies: {', '.join(names)}", remedy="name one: --set policy=NAME")
        return names[0]

    # --- Vectors

    async def _begin_upload(self, info: VectorInfo, call: Call) -> BeginUploadReply:
        vector = await self._announced(info, call.hospital)
        reply = await self._uploads.begin(vector)
        if reply.committed:  # it was here already, and no upload follows
            call.note(vector=vector.name, base=info.base_digest)
        return reply

    async def _upload(self, _: object, call: Call) -> UploadReply:
        opening = await _opening(call)
        vector = await self._announced(opening.vector, call.hospital)
        base = await self._base(vector.spec.base_model_ref)
        call.note(vector=vector.name, digest=vector.spec.artifact.digest, base=base.digest)
        stored = await self._uploads.receive(vector, base.vector_layout, opening.offset, call.read)
        return UploadReply(vector=stored.name)

    async def _announced(self, info: VectorInfo, hospital: str) -> DataVector:
        merged = [base for policy in self.records.policies() if (base := await self._base_of(policy))]
        base = next((base for base in merged if base.digest == info.base_digest), None)
        if base is None:
            names = ", ".join(f"{base.name} ({base.digest})" for base in merged) or "none yet"
            raise BaseModelError(
                f"no policy merges vectors of the base model {info.base_digest[:80]!r}; merged are those of: {names}",
                remedy="fetch that base and train again",
            )
        return announced(hospital, base, info, self._start(info, hospital) if info.start else None)

    def _start(self, info: VectorInfo, hospital: str) -> ModelVersion:
        """The version whose network a vector was trained from.

        If that version is revoked or gone, the vector is refused, and what has arrived of it is removed.
        """
        for version in self.records.versions():
            same = (version.name, version.spec.base_model_ref) == (info.start, info.base_digest)
            if same and version.status.phase is not Phase.REVOKED:
                return version
        self._uploads.discard(hospital, info.sha256)
        raise Replaced(
            f"the vector was trained from {info.start[:80]!r}, which is revoked or gone",
            remedy="nothing is to be done: the agent trains on from the network that stands",
        )

    async def _withdraw(self, request: WithdrawRequest, call: Call) -> WithdrawReply:
        if any(not SHA256.fullmatch(each.sha256) or not DIGEST.fullmatch(each.base_digest) for each in request.sent):
            raise ProtocolError("a withdrawal names what is no digest", remedy="use a matching version")
        vectors, versions = self._uploads.withdraw(call.hospital, request)
        if not request.preview:
            self._hold.confirm(call.hospital, call.written_at)
            self._wake()
            call.note(vectors=vectors, revoked=versions, reason=request.reason)
        return WithdrawReply(vectors=vectors, revoked_versions=versions)

    async def _preview_withdrawal(self, request: WithdrawRequest, call: Call) -> WithdrawReply:
        request.preview = True
        return await self._withdraw(request, call)

    async def _repeat_withdrawal(self, request: WithdrawRequest, call: Call) -> WithdrawReply:
        request.only_sent = True
        return await self._withdraw(request, call)

    # --- Hospitals that come by

    async def _begin_visit(self, request: BeginVisitRequest, call: Call) -> BeginVisitReply:
        version, served, network, alone = None, None, None, False
        # `release fetch` calls too, but repeats no withdrawal. It always names the release that it holds.
        if call.hospital and (request.guest or not request.only_looks or not request.held):
            self._hold.confirm(call.hospital, call.written_at)
        with suppress(NotFound):  # revoked releases are told even if no policy is found
            policy = request.policy or self._only_policy()
            versions = self._versions(policy) if call.hospital else []
            version, served = newest_ready(versions), newest_served(versions)
            if call.hospital and not request.guest:
                known = self.records.by_name(MergePolicy).get(policy)
                alone = known is not None and call.hospital in known.status.alone
                network = None if request.only_looks else await self._network(call.hospital, policy)
        news = BeginVisitReply(
            poll_seconds=self._poll_seconds(),
            revoked=self.records.revoked(request.held),
            network=network if network and network.version else None,
            anew=network if network and not network.version else None,
            withdrawn=Withdrawn(vectors=self.records.withdrawn(call.hospital)) if call.hospital else None,
            alone=alone,
        )
        if request.guest:
            offered = version if version and await self._wants_guest(call.hospital, version) else None
        else:  # a version at the gate is compared with the served one, where hospitals have tried both
            new = (each for each in (version, served) if each and self._visits.is_new(call.hospital, each))
            offered = next(new, None)
        if offered and (weights := await self._weights(offered)):
            news.version, news.base_digest = offered.name, offered.spec.base_model_ref
            news.weights.CopyFrom(weights)
            news.familiar = b"" if request.guest else self.store.familiar(offered.name)
            if request.guest:
                self._guests.show(offered, news)
            elif offered is version and (directions := self._visits.directions(call.hospital, offered)) is not None:
                news.directions = directions.astype("<f4").tobytes()
        return news

    async def _wants_guest(self, hospital: str, version: ModelVersion) -> bool:
        policy = self.records.by_name(MergePolicy).get(version.spec.policy_ref)
        if policy is None:  # no next version will have the sums
            return False
        last = last_generation(policy, await self._base(version.spec.base_model_ref))
        return self._guests.wanted(hospital, version, last)

    async def _weights(self, version: ModelVersion) -> FileInfo | None:
        """The file of a version's network; None if it was erased meanwhile."""
        path = self.store.weights(version.name)
        with suppress(FileNotFoundError):
            return (await _infos({path.name: path}))[0]
        return None

    async def _network(self, hospital: str, name: str) -> Network | None:
        """The network from which a hospital is asked to train for a policy: a merged one, or the base model."""
        policy = self.records.by_name(MergePolicy).get(name)
        if policy is None or self.store.is_on_hold() or (base := await self._base_of(policy)) is None:
            return None
        vectors, versions, has_news = self.records.vectors(), self.records.versions(), self.records.has_news(hospital)
        wish = self._trainings.wish(hospital, policy, base, vectors, versions, has_news=has_news)
        if wish is None or wish.network is None:
            return wish and Network(last_sequence=wish.last_sequence)
        if (weights := await self._weights(wish.network)) is None:
            return None
        return Network(
            version=wish.network.name,
            weights=weights,
            generation=wish.generation,
            last_sequence=wish.last_sequence,
        )

    async def _complete_visit(self, report: VisitReport, call: Call) -> VisitReply:
        version = self._require_ready(report.version)
        base = await self._base(version.spec.base_model_ref)
        visits = self._guests if report.HasField("guest") else self._visits
        said = visits.complete(call.hospital, version, base, report)
        call.note(version=version.name, base=base.digest, refusal=report.refusal, said=said)
        return VisitReply(said=said)

    async def _list_tasks(self, _: ListTasksRequest, __: Call) -> ListTasksReply:
        return ListTasksReply(poll_seconds=self._poll_seconds())

    def _poll_seconds(self) -> int:
        return max(round(self.settings.limits.poll_seconds), 1)

    # --- Base models

    async def _base(self, digest: str) -> BaseModel:
        """A base model of the store by digest. Verifying one takes a while, so verified ones are remembered."""
        if digest not in self._bases and DIGEST.fullmatch(digest) and self.store.base_file(digest, FILES[0]):
            self._bases[digest] = await asyncio.to_thread(self.store.base, digest)
        if digest not in self._bases:
            raise NotFound(f"there is no base model {digest!r} here", remedy="ask which ones there are: Describe")
        return self._bases[digest]

    async def _base_of(self, policy: MergePolicy) -> BaseModel | None:
        reference = policy.spec.base_model_ref
        match find_bases(self._bases.values(), reference):
            case [known]:
                return known
        try:
            base = await asyncio.to_thread(self.store.base, reference)
        except BaseModelError:
            return None
        return self._bases.setdefault(base.digest, base)


def _handler(method: MethodDescriptor, gated: Gated) -> grpc.RpcMethodHandler:
    """gRPC's description of a method. Uploads come as bytes: see datavector.wire.upload_chunks.

    Every request is described as a stream, even if it has only one message. So the gate gets a call as soon as its
    headers are there, and a hospital that sends nothing more holds up only itself.
    """
    make = grpc.stream_stream_rpc_method_handler if method.server_streaming else grpc.stream_unary_rpc_method_handler
    request = getattr(exchange_pb2, method.input_type.name)
    handler: grpc.RpcMethodHandler = make(
        gated,
        request_deserializer=None if request is UploadRequest else request.FromString,
        response_serializer=getattr(exchange_pb2, method.output_type.name).SerializeToString,
    )
    return handler


def _options(limits: Limits) -> list[tuple[str, int]]:
    age = int(limits.max_connection_age_seconds * 1000)
    return [
        ("grpc.max_concurrent_streams", limits.calls_per_hospital),
        ("grpc.so_reuseport", 0),
        ("grpc.server_handshake_timeout_ms", 10_000),
        ("grpc.max_receive_message_length", MAX_MESSAGE),
        ("grpc.max_send_message_length", MAX_MESSAGE),
        ("grpc.max_connection_age_ms", age),
        ("grpc.max_connection_age_grace_ms", age),
        ("grpc.keepalive_time_ms", 20_000),
        ("grpc.keepalive_timeout_ms", 10_000),
        ("grpc.http2.ping_timeout_ms", 30_000),  # an answer may wait behind what a slow link still carries
        ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.max_ping_strikes", 0),
        # A fixed window instead of one that grows with the link: bytes in flight take memory, and are lost when a link
        # is cut. 4 MiB carry 300 Mbit/s over a round trip of 100 ms.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", 4 << 20),
    ]


async def _refuse_gone(_: object, __: Call) -> None:
    raise OtherVersion(
        "this agent is older than the aggregation site, which has no such task any more",
        remedy="use the same release of DataVector on both sides",
    )


async def _opening(call: Call) -> UploadOpen:
    """The first message of an upload."""
    first = read_request(await call.read() or b"")
    if isinstance(first, memoryview) or first.WhichOneof("part") != "open":
        raise ProtocolError("an upload did not begin with its announcement", remedy="send open, chunks, final")
    return first.open


async def _infos(files: dict[str, Path]) -> list[FileInfo]:
    """Name, size and digest of files.

    Raises:
        FileNotFoundError: one was erased meanwhile.
    """
    infos = []
    for name, path in files.items():
        status = path.stat()
        sha256 = await asyncio.to_thread(remember_sha256, path, status.st_size, status.st_mtime_ns, status.st_ino)
        infos.append(FileInfo(name=name, size=status.st_size, sha256=sha256))
    return infos
