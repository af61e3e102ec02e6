"""The gRPC service that agents call, over mutual TLS 1.3. It never imports torch.

The receiver describes the policies, serves base models and releases, and accepts vectors, evaluations and
withdrawals. It only stores them and calls `wake`: the reconciler decides what follows.

A reader's `call.hospital` is empty.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from copy import deepcopy
from pathlib import Path

import grpc
from google.protobuf.descriptor import MethodDescriptor

from aggregator.control.planning.pins import require_pinnable
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.status.policy_status import build_deny_list_condition
from aggregator.receiver.access_log import LastSeen
from aggregator.receiver.accounts import EARLIER_ERASURES, Accounts
from aggregator.receiver.auth import Call, CallGate, GatedHandler, Handler, read_only_error
from aggregator.receiver.evaluations import Evaluations
from aggregator.receiver.metrics import Metrics
from aggregator.receiver.notices import notices_for
from aggregator.receiver.offline import BundleProcessor
from aggregator.receiver.polls import (
    PolicyView,
    is_from_agent,
    status_after_evaluation,
    status_after_poll,
    status_after_withdrawal,
)
from aggregator.receiver.replacement import find_obstacles
from aggregator.receiver.resource_view import ResourceView
from aggregator.receiver.tls_credentials import ReloadingCredentials
from aggregator.receiver.training_requests import TrainingRequests
from aggregator.receiver.upload_stream import SHA256_PATTERN
from aggregator.receiver.uploads import Uploads, parse_announcement
from aggregator.resources.common import ConditionChanges, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import (
    ModelVersion,
    Phase,
    newest_passed,
    newest_ready,
    newest_served,
    versions_to_evaluate,
)
from aggregator.settings import Limits, ReceiverSettings
from aggregator.store.files import Store, find_bases
from aggregator.store.hospital_withdrawals import read_withdrawals, save_withdrawals
from aggregator.store.inbox import VIEW_FILE
from aggregator.store.restore_hold import RestoreHold, describe_hold, mark_hospitals, predates_restore, record_replay
from aggregator.store.result_withdrawals import ResultWithdrawals
from aggregator.store.updates import AgentStatus, read_agents, save_agent
from datavector.artifacts.base_model import DIGEST_PATTERN, DISTRIBUTED_FILES, BaseModelFolder
from datavector.errors import (
    BaseModelError,
    DataVectorError,
    NotFound,
    NotReady,
    ProtocolError,
    Replaced,
    TryAgain,
    UsageError,
)
from datavector.pki.certificate import AGGREGATOR, CertificateReport
from datavector.release.states import list_states
from datavector.status.certificate_expiry import CertificateExpiry
from datavector.utils.digest_cache import cached_sha256
from datavector.utils.log import LogFields
from datavector.utils.paths import exists, glob, is_file
from datavector.wire.names import (
    POLL,
    SUBMIT_EVALUATION,
    EvaluationReceipt,
    EvaluationReport,
    PollRequest,
    PollResponse,
)
from datavector.wire.poll_reply import version_of
from datavector.wire.upload_chunks import CHUNK_BYTES, MAX_MESSAGE_BYTES, parse_upload_message
from datavector.wire.v1 import exchange_pb2
from datavector.wire.v1.exchange_pb2 import (
    BeginUploadReply,
    Chunk,
    DescribeReleaseReply,
    DescribeReleaseRequest,
    DescribeReply,
    DescribeRequest,
    Detector,
    FetchRequest,
    FileInfo,
    LostModel,
    Outlook,
    PolicyInfo,
    UploadOpen,
    UploadReply,
    VectorInfo,
    Withdrawn,
    WithdrawReply,
    WithdrawRequest,
)
from datavector.wire.withdrawals import WithdrawalRecords, new_withdrawal_name

logger = logging.getLogger(__name__)

SERVICE = exchange_pb2.DESCRIPTOR.services_by_name["Exchange"]
# Downloads of these files appear in the access log; those of labels and model cards do not.
MODEL_FILE_SUFFIXES = (".onnx", ".safetensors")


class Receiver:
    """The server of the Exchange service.

    All state is touched in the event loop's thread only, so a step without `await` is atomic.

    Args:
        wake: Wakes the reconciler. Called after every stored vector, withdrawal and evaluation.

    Attributes:
        resources: The policies, vectors and versions that the receiver knows.
        port: The listening port, once started.
    """

    def __init__(
        self,
        store: Store,
        settings: ReceiverSettings,
        wake: Callable[[], None],
        metrics: Metrics | None = None,
    ) -> None:
        self.store = store
        self.resources = ResourceView(store.root)
        self.settings = settings
        self.metrics = metrics or Metrics()
        self.metrics.inbox.set_function(self.resources.inbox_size)
        self.port = 0
        self._wake = wake
        self._last_seen = LastSeen(store.root / "seen")
        self._gate = CallGate(settings, self.metrics, self._record_call)
        self._credentials: ReloadingCredentials | None = None
        self._expiry_dates = dict(CertificateExpiry.read(store.root).dates)
        self._bases: dict[str, BaseModelFolder] = {}  # by digest
        self._uploads = Uploads(store, self.resources, self.metrics, wake, settings.limits)
        self._evaluations = Evaluations(store, self.resources, self.metrics, wake)
        self._accounts = Accounts(store, self.resources)
        self._trainings = TrainingRequests()
        self._reported_condition: ConditionChanges = {}  # `deny_list_condition` at the last call of `wake`
        self._server: grpc.aio.Server | None = None
        self._background_tasks: list[asyncio.Task[None]] = []

    def missing_files(self) -> list[Path]:
        """Return the files that must exist before the receiver can start, and do not yet."""
        missing = [] if self.resources.is_loaded() else [self.store.root / VIEW_FILE]
        deny_list = self.settings.tls.deny_list
        if deny_list and not exists(deny_list):
            missing.append(deny_list)
        return missing

    async def start(self) -> str:
        """Start listening, and return the bound address as host:port."""
        address = self.settings.listen
        if self._gate.deny_list:
            self._gate.deny_list.require_valid()
        with suppress(OSError):  # a full disk must not block a withdrawal, and the hold stays
            mark_hospitals(self.store)
        credentials = ReloadingCredentials(self.settings.tls)
        self.metrics.certificate_expiry.set_function(lambda: credentials.expiry().timestamp())
        self._credentials = credentials
        self._bases = {base.digest: base for base in await asyncio.to_thread(self.store.bases)}
        logger.debug("base models in the store: %s", ", ".join(base.name for base in self._bases.values()) or "none")
        self._server = grpc.aio.server(options=_server_options(self.settings.limits))
        self._server.add_generic_rpc_handlers((self._build_handlers(),))
        try:
            self.port = self._server.add_secure_port(address, credentials.for_grpc())
        except RuntimeError as error:
            raise UsageError(
                f"cannot listen on {address}", remedy="give address:port, such as 0.0.0.0:8443, with a free port"
            ) from error
        await self._server.start()
        self._background_tasks = [
            asyncio.create_task(credentials.watch(), name="reload the certificate"),
            asyncio.create_task(self._gate.watch(), name="abort the calls of denied clients"),
        ]
        host = address.rpartition(":")[0]
        return f"{host}:{self.port}"

    async def stop(self, grace: float | None = 5) -> None:
        """Stop accepting calls, give running calls `grace` seconds, and wait for uploads that are being stored."""
        for task in self._background_tasks:
            task.cancel()
        if self._server:
            await self._server.stop(grace)
        await self._uploads.finish_commits()

    @property
    def deny_list_condition(self) -> ConditionChanges:
        """The policies' condition `Guarded`, which reports the state of the deny list. Empty without a list."""
        deny_list = self._gate.deny_list
        if deny_list is None:
            return {}
        return build_deny_list_condition(deny_list.problem, deny_list.entries, hospitals=self.store.hospitals())

    def refresh(self) -> None:
        """Enforce withdrawals, set the gauges, and reload the deny list. Wake the reconciler if that changes."""
        with suppress(OSError):
            self._unlink_revoked()
        with suppress(OSError):
            self._uploads.discard_withdrawn()
        self.metrics.count_objects(self.resources.vectors(), self.resources.versions())
        departed = self.resources.departed_hospitals()
        if deny_list := self._gate.deny_list:
            deny_list.reload()
            self._last_seen.forget(deny_list.entries)
            if self.deny_list_condition != self._reported_condition:
                self._reported_condition = self.deny_list_condition
                self._wake()
        self.metrics.last_seen.times = {
            hospital: timestamp for hospital, timestamp in self._last_seen.times.items() if hospital not in departed
        }
        self._save_expiry_dates()

    def _unlink_revoked(self) -> None:
        """Stop the servers that mount the store from answering with a revoked version: the operator may be down."""
        revoked = self._revoked_names()
        for link in glob(self.store.root / "releases", "*") if revoked else ():
            if link.is_symlink() and (version := link.readlink().name) in revoked:
                link.unlink()
                logger.warning("%s is revoked, so policy %s no longer serves it", version, link.name)
                self._wake()

    def _revoked_names(self) -> set[str]:
        return {version.name for version in self.resources.versions() if version.status.phase is Phase.REVOKED}

    def _record_call(self, peer: CertificateReport) -> None:
        hospital = peer.identity.name
        self._last_seen.record_call(hospital)
        if self._expiry_dates.get(hospital) != peer.not_after:
            self._expiry_dates[hospital] = peer.not_after
            self._save_expiry_dates()

    def _save_expiry_dates(self) -> None:
        """Record when certificates expire, except those of hospitals that are denied or have withdrawn."""
        if self._credentials is None:
            return
        members = self._last_seen.times.keys() - self.resources.departed_hospitals()
        dates = {name: date for name, date in self._expiry_dates.items() if name in members}
        expiry = CertificateExpiry({**dates, AGGREGATOR: self._credentials.expiry()})
        if expiry != CertificateExpiry.read(self.store.root):
            with suppress(DataVectorError, OSError):  # a full disk must not block a withdrawal
                self.store.check()
                expiry.write(self.store.root)

    def _build_handlers(self) -> grpc.GenericRpcHandler:
        """Build the gRPC handlers of all methods, each wrapped by the `CallGate`."""
        handlers: dict[str, Handler] = {
            "Describe": self._describe,
            "Fetch": self._fetch,
            "BeginUpload": self._begin_upload,
            "Upload": self._upload,
            "Withdraw": self._withdraw,
            "PreviewWithdrawal": self._preview_withdrawal,
            "RepeatWithdrawal": self._repeat_withdrawal,
            POLL: self._poll,
            SUBMIT_EVALUATION: self._submit_evaluation,
            "DescribeRelease": self._describe_release,
        }
        gated = {
            method: self._gate.wrap(method, handler, is_unary=not SERVICE.methods_by_name[method].client_streaming)
            for method, handler in handlers.items()
        }
        # The processor gets a copy without Post, so that a bundle cannot contain another bundle.
        bundles = BundleProcessor(handlers, dict(gated), self._gate, self._uploads.discard, self.settings, self.store)
        gated["Post"] = self._gate.wrap("Post", bundles.handle, is_unary=False)
        rpc_handlers = {
            method: _rpc_method_handler(SERVICE.methods_by_name[method], handler) for method, handler in gated.items()
        }
        return grpc.method_handlers_generic_handler(SERVICE.full_name, rpc_handlers)

    # --- Policies, releases and downloads

    async def _describe(self, _: DescribeRequest, call: Call) -> DescribeReply:
        policies = []
        for policy in self.resources.policies():
            view = await self._policy_view(policy)
            base = view.base
            ready = newest_ready(view.versions)
            policies.append(
                PolicyInfo(
                    name=policy.name,
                    base_digest=base.digest if base else "",
                    base_files=await _describe_files(_base_files(base)) if base else (),
                    waiting_for=policy.status.waiting_for,
                    ready_version=ready.name if ready else "",
                    last_sequence=view.last_sequence(call.hospital),
                    next_update=view.next_update(call.hospital, utc_now()) if call.hospital else None,
                    last_vector=_describe_last_vector(call.hospital, view),
                    account=self._accounts.describe(call.hospital, view.base_digests) if call.hospital else None,
                )
            )
        return DescribeReply(hospital=call.hospital, policies=policies)

    async def _describe_release(self, request: DescribeReleaseRequest, _: Call) -> DescribeReleaseReply:
        if request.version:
            return await self._release_reply(require_pinnable(self.resources.versions(), request.version))
        policy_name = request.policy or self._default_policy_name()
        versions = self._policy_versions(policy_name)
        version = newest_ready(versions) if request.newest else newest_served(versions)
        if version is None:
            state = "served" if newest_ready(versions) else "Ready"
            message = f"policy {policy_name!r} has no {state} version"
            policies = self.resources.by_name(MergePolicy)
            policy = policies.get(policy_name)
            if policies and policy is None:  # a new aggregator has no policy yet, but this name may be mistyped
                raise NotReady(f"{message}, and does not exist", remedy=f"name one of {', '.join(sorted(policies))}")
            if request.allow_none:
                return DescribeReleaseReply()
            if policy and policy.status.waiting_for:
                message += f" ({policy.status.waiting_for})"
            raise NotReady(message, remedy="try again later")
        return await self._release_reply(version)

    async def _release_reply(self, version: ModelVersion) -> DescribeReleaseReply:
        try:
            files = await _describe_files(
                _release_files(self.store.release(self._require_available(version.name).name))
            )
        except FileNotFoundError:
            raise NotReady(f"{version.name!r} has just been revoked", remedy="try again") from None
        return DescribeReleaseReply(version=version.name, files=files)

    async def _fetch(self, request: FetchRequest, call: Call) -> None:
        if not call.hospital and request.WhichOneof("source") != "release":
            raise read_only_error()
        if request.file == EARLIER_ERASURES and not request.WhichOneof("source"):
            content = self._accounts.earlier_erasures(call.hospital)
            for start in range(request.offset, len(content), CHUNK_BYTES):
                await call.write(Chunk(data=content[start : start + CHUNK_BYTES]))
            return
        path = await self._resolve_file(request)
        version_name = version_of(request.visit) or request.release
        if path.suffix in MODEL_FILE_SUFFIXES:
            call.add_log_fields(file=request.file, base=request.base_digest, version=version_name)
        size = path.stat().st_size
        if request.offset > size:
            raise ProtocolError(
                f"offset {request.offset} is past the end of {request.file}, which has {size} bytes",
                remedy="fetch it from offset 0",
            )
        with path.open("rb", buffering=0) as file:
            file.seek(request.offset)
            while block := await asyncio.to_thread(file.read, CHUNK_BYTES):
                if version_name:
                    self._require_available(version_name)  # a withdrawal aborts a download in progress
                await call.write(Chunk(data=block))
                self.metrics.fetched_bytes.inc(len(block))

    async def _resolve_file(self, request: FetchRequest) -> Path:
        """Return the requested file. The name is looked up among existing files, never joined to a path."""
        match request.WhichOneof("source"):
            case "base_digest":
                files = _base_files(await self._require_base(request.base_digest))
            case "visit":  # the name of a version whose weights are fetched for evaluation or retraining
                name = self._require_available(version_of(request.visit)).name
                paths = [self.store.weights(name), self.store.start_weights(name)]
                if detector := self.store.find_ood_detector(name):
                    paths.append(detector[0])
                files = {path.name: path for path in paths}
            case "release":
                files = await self._requested_state(request)
            case _:
                files = {}
        path = files.get(request.file)
        if path is None or not is_file(path):
            raise NotFound(f"the requested model has no file {request.file!r}", remedy="fetch one of its listed files")
        return path

    async def _requested_state(self, request: FetchRequest) -> dict[str, Path]:
        """Return the files of the state that a download has begun with, if it says so, and else of the newest."""
        for state in list_states(self.store.release_home(self._require_available(request.release).name)):
            with suppress(FileNotFoundError, KeyError):  # an older state may just have been deleted
                files = _release_files(state)
                if not request.sha256 or request.sha256 == await asyncio.to_thread(cached_sha256, files[request.file]):
                    return files
        return {}

    def _require_available(self, version_name: str) -> ModelVersion:
        """Return a version whose weights and release may be given out. Raises NotReady for any other."""
        version = self._require_ready(version_name)
        if awaited := RestoreHold.read(self.store).awaited(version):
            raise NotReady(describe_hold(awaited), remedy="try again later")
        return version

    def _require_ready(self, version_name: str) -> ModelVersion:
        version = self.resources.by_name(ModelVersion).get(version_name)
        if version is None or version.status.phase is not Phase.READY:
            raise NotReady(
                f"{version_name!r} is not a Ready version", remedy="fetch the newest one: datavector release fetch"
            )
        return version

    def _policy_versions(self, policy_name: str) -> list[ModelVersion]:
        return [version for version in self.resources.versions() if version.spec.policy_ref == policy_name]

    def _default_policy_name(self) -> str:
        """Return the name of the only policy. Raises NotFound unless there is exactly one."""
        names = sorted(policy.name for policy in self.resources.policies())
        if len(names) != 1:
            raise NotFound(f"there are {len(names)} policies: {', '.join(names)}", remedy="name one: --set policy=NAME")
        return names[0]

    # --- Uploads and withdrawals

    async def _begin_upload(self, info: VectorInfo, call: Call) -> BeginUploadReply:
        vector = await self._check_announcement(info, call.hospital)
        reply = await self._uploads.begin(vector)
        if reply.committed:  # the vector is stored already, so no Upload call follows that would be logged
            call.add_log_fields(vector=vector.name, base=info.base_digest)
        return reply

    async def _upload(self, _: object, call: Call) -> UploadReply:
        header = await _read_upload_header(call)
        vector = await self._check_announcement(header.vector, call.hospital)
        base = await self._require_base(vector.spec.base_model_ref)
        call.add_log_fields(vector=vector.name, digest=vector.spec.artifact.digest, base=base.digest)
        stored = await self._uploads.receive(
            vector,
            base.vector_layout,
            header.offset,
            call.read,
            is_resent=predates_restore(self.store, header.vector.sent_before, call.written_at),
        )
        return UploadReply(vector=stored.name)

    async def _check_announcement(self, info: VectorInfo, hospital: str) -> DataVector:
        """Check the metadata that an agent sends before a vector's bytes, and return the vector's resource."""
        policy_bases = [await self._policy_base(policy) for policy in self.resources.policies()]
        for base in policy_bases:
            if base and base.digest == info.base_digest and base.is_retired:
                raise BaseModelError(
                    f"the base model {base.name} is retired, because DataVector before 0.23.0 made it: its releases "
                    "are still served, but no vector is accepted",
                    remedy="the coordinator runs `datavector base upgrade`, and moves the policy to the successor",
                )
        accepted_bases = [base for base in policy_bases if base and not base.is_retired]
        base = next((base for base in accepted_bases if base.digest == info.base_digest), None)
        if base is None:
            names = ", ".join(f"{base.name} ({base.digest})" for base in accepted_bases) or "none yet"
            raise BaseModelError(
                f"no policy merges vectors of the base model {info.base_digest[:80]!r}; accepted base models: {names}",
                remedy="fetch one of those and train again",
            )
        start_version = self._require_start_version(info, hospital) if info.start else None
        return parse_announcement(hospital, base, info, start_version)

    def _require_start_version(self, info: VectorInfo, hospital: str) -> ModelVersion:
        """Return the merged version from which a vector was retrained.

        Raises:
            Replaced: The version is revoked or deleted. The partial upload of the vector is discarded.
        """
        for version in self.resources.versions():
            matches = version.name == version_of(info.start) and version.spec.base_model_ref == info.base_digest
            if matches and version.status.phase is not Phase.REVOKED:
                return version
        self._uploads.discard(hospital, info.sha256)
        raise Replaced(
            f"the vector was trained from {info.start[:80]!r}, which is revoked or deleted",
            remedy="no action is needed: the agent retrains from the current model",
        )

    async def _withdraw(self, request: WithdrawRequest, call: Call) -> WithdrawReply:
        for sent in request.sent:
            if not SHA256_PATTERN.fullmatch(sent.sha256) or not DIGEST_PATTERN.fullmatch(sent.base_digest):
                raise ProtocolError(
                    "the withdrawal contains an invalid digest", remedy="use a matching version of the agent"
                )
        records = _parse_records(request)
        revoked_before = self._revoked_names()
        vectors, versions = self._uploads.withdraw(call.hospital, request)
        results = self._evaluations.withdraw(call.hospital, request)
        reply = WithdrawReply(vectors=vectors, revoked_versions=versions, results=results)
        reply.already_revoked.extend(name for name in versions if name in revoked_before)
        if request.preview:
            reply.revoked_versions.extend(self._accounts.revoked_with(call.hospital, {*request.results} - {*versions}))
            reply.lost_models.extend(self._lost_models(call.hospital, reply.revoked_versions))
            self._add_outlook(reply, call.hospital, request)
            return reply
        completed = self._keep_withdrawals(call.hospital, records, request)
        is_leaving = not (request.only_sent or request.base_digest)
        self._accounts.accept(call.hospital, request.erasures, is_leaving=is_leaving)
        for withdrawal in completed if request.only_sent else (request, *completed):
            await self._stop_waiting_for(call.hospital, withdrawal)
        if request.only_sent:
            self._record_replay(call, request)
        self._wake()
        call.add_log_fields(vectors=vectors, revoked=versions, reason=request.reason)
        reply.account.CopyFrom(self._accounts.describe(call.hospital))
        reply.withdrawn.extend(self.resources.last_withdrawn(call.hospital, without=request.sent))
        return reply

    def _keep_withdrawals(
        self, hospital: str, records: WithdrawalRecords, done: WithdrawRequest
    ) -> list[WithdrawRequest]:
        """Store a hospital's withdrawals and rejoins. Return the withdrawals that this carries out beyond `done`.

        One that is new and stands takes all uploads in its scope, because a restored ledger does not list them all.
        """
        stored = read_withdrawals(self.store.root, hospital)
        new = WithdrawalRecords(records.withdrawals - stored.withdrawals, records.rejoins | stored.rejoins)
        resources = (*self.resources.vectors(), *self.resources.versions())
        bases = {*self._bases, *(resource.spec.base_model_ref for resource in resources)}
        if not done.only_sent:
            bases = {base for base in bases if done.base_digest not in ("", base)}
        requests = [WithdrawRequest(base_digest=base) for base in sorted(bases) if new.standing(base)]
        for request in requests:
            vectors, versions = self._uploads.withdraw(hospital, request)
            results = self._evaluations.withdraw(hospital, request)
            if vectors or results:
                call = LogFields(hospital=hospital, method="Withdraw", outcome="done", by="a repetition")
                logger.info(LogFields(call, vectors=",".join(vectors), revoked=",".join(versions)))
        save_withdrawals(self.store.root, hospital, records)  # last, so that a repetition completes what a crash cut
        return requests

    def _lost_models(self, hospital: str, revoked: Collection[str]) -> Iterator[LostModel]:
        """Yield each policy that serves a model now, and would serve none without the `revoked` versions."""
        for policy in self.resources.policies():
            versions = self._policy_versions(policy.name)
            served = newest_served(versions)
            remaining = [version for version in versions if version.name not in revoked]
            if served and served.status.is_last:  # hospitals have evaluated no earlier merge, so it is no substitute
                remaining = [version for version in remaining if version.status.is_last]
            if served and not newest_served(remaining):
                cohort_size = policy.status.cohort_size
                willing = set(policy.status.top_up_hospitals) - {hospital}
                yield LostModel(policy=policy.name, cohort_size=cohort_size, lacks_top_ups=len(willing) < cohort_size)

    def _add_outlook(self, preview: WithdrawReply, hospital: str, request: WithdrawRequest) -> None:
        for policy in self.resources.policies():
            served = newest_passed(self._policy_versions(policy.name))  # a pin ends with its version
            if served and served.name in preview.revoked_versions:
                obstacles = find_obstacles(policy, served, read_agents(self.store, policy.name), hospital, request)
                preview.outlook.MergeFrom(Outlook(obstacles=obstacles))

    def _record_replay(self, call: Call, request: WithdrawRequest) -> None:
        answered = {*request.base_digests, *(sent.base_digest for sent in request.sent)}
        vectors = (vector for vector in self.resources.vectors() if vector.spec.hospital == call.hospital)
        needed = {vector.spec.base_model_ref for vector in vectors if vector.has_consent}
        evaluated = ResultWithdrawals(self.store.root).versions_with_results(call.hospital)
        for version in self.resources.versions():
            contributors = {source.hospital for source in version.sources}
            if version.status.phase is Phase.READY and (call.hospital in contributors or version.name in evaluated):
                needed.add(version.spec.base_model_ref)
        with suppress(OSError):  # the withdrawal is saved, and the next poll asks again
            record_replay(self.store, call.hospital, answered, needed, call.written_at)

    async def _stop_waiting_for(self, hospital: str, request: WithdrawRequest) -> None:
        """Tell the planner of a withdrawal, which no vector shows if the hospital only evaluates."""
        for policy in self.resources.policies():
            with suppress(DataVectorError, OSError):  # nothing may keep a withdrawal from being confirmed
                status = read_agents(self.store, policy.name).get(hospital)
                base = await self._policy_base(policy)
                if status and base and request.base_digest in ("", base.digest):
                    self._save_agent(policy.name, hospital, status_after_withdrawal(status))

    async def _preview_withdrawal(self, request: WithdrawRequest, call: Call) -> WithdrawReply:
        request.preview = True
        return await self._withdraw(request, call)

    async def _repeat_withdrawal(self, request: WithdrawRequest, call: Call) -> WithdrawReply:
        request.only_sent = True
        return await self._withdraw(request, call)

    # --- Polls and evaluations

    async def _poll(self, request: PollRequest, call: Call) -> PollResponse:
        """Answer an agent's poll: revocations, withdrawals, a retraining request, and a version to evaluate."""
        hospital = call.hospital
        reply = PollResponse(
            poll_seconds=max(round(self.settings.limits.poll_seconds), 1),
            revoked=self.resources.revoked_among(request.held),
            withdrawn=Withdrawn(vectors=self.resources.last_withdrawn(hospital)) if hospital else None,
            awaits_withdrawals=hospital in RestoreHold.read(self.store).marks,
        )
        if hospital:
            reply.evaluated.extend(sorted(ResultWithdrawals(self.store.root).versions_with_results(hospital)))
            reply.account.CopyFrom(self._accounts.describe(hospital))  # after `withdrawn`, which it must explain
        with_work = deepcopy(reply)
        try:
            if hospital:
                await self._offer_work(with_work, call, request)
        except Exception as error:
            if not reply.revoked or isinstance(error, TryAgain):
                raise
            logger.error("%s is told only what is revoked: %s", hospital, error)
            return reply
        return with_work

    async def _offer_work(self, reply: PollResponse, call: Call, request: PollRequest) -> None:
        """Add to `reply` what a hospital is asked to train and to evaluate."""
        hospital = call.hospital
        try:
            policy = self.resources.by_name(MergePolicy).get(request.policy or self._default_policy_name())
        except NotFound:  # revocations are reported even without a default policy
            return
        if policy is None:
            return
        view = await self._policy_view(policy)
        reply.account.base_digests.extend(view.base_digests)
        reply.notices.extend(notices_for(hospital, view, self.store))
        reply.alone = view.awaits_cohort(hospital)
        reply.next_update.CopyFrom(view.next_update(hospital, utc_now()))
        is_withdrawn = bool(view.base and read_withdrawals(self.store.root, hospital).standing(view.base.digest))
        if request.HasField("limits"):
            self._evaluations.note_settings(hospital, request.limits.digest)
        if is_from_agent(request) and hospital not in self.resources.departed_hospitals():  # those only stand by
            if call.written_at != 0:  # otherwise the aggregator has made the poll up: see `offline.DEFAULT_QUERIES`
                status = read_agents(self.store, policy.name).get(hospital, AgentStatus())
                status = status_after_poll(status, request, view)
                self._save_agent(policy.name, hospital, status_after_withdrawal(status) if is_withdrawn else status)
            if not (request.only_looks or is_withdrawn):
                await self._offer_training(reply, hospital, view)
        if not is_withdrawn:
            await self._offer_evaluation(reply, hospital, view, request.corrected)

    def _save_agent(self, policy_name: str, hospital: str, status: AgentStatus) -> None:
        with suppress(DataVectorError, OSError):  # on a full disk, the agent must still learn of revocations
            if save_agent(self.store, policy_name, hospital, status):
                self._wake()

    async def _offer_evaluation(
        self, reply: PollResponse, hospital: str, view: PolicyView, corrected: Collection[str]
    ) -> None:
        """Add to `reply` the last model of an update, if the hospital has yet to evaluate it."""
        candidates = versions_to_evaluate(view.versions)
        version = next(
            (version for version in candidates if self._evaluations.is_due(hospital, version, corrected)), None
        )
        if version is None:
            return
        detector = None
        if stored := self.store.find_ood_detector(version.name):
            path, block = stored
            threshold = self._evaluations.ood_threshold(hospital, version)
            detector = Detector(file=await self._describe_weights(version, path), block=block, threshold=threshold)
        # Last, because it fails if the version is being deleted, which may have taken the detector.
        weights = await self._describe_weights(version, self.store.weights(version.name))
        if weights is None:
            return
        reply.version = version.name
        reply.base_digest = version.spec.base_model_ref
        reply.weights.CopyFrom(weights)
        reply.generation = version.spec.generation
        reply.critical = view.policy.spec.about.critical
        reply.untrained.extend((self.store.report(version.name) or {}).get("untrained", ()))
        if detector:
            reply.detector.CopyFrom(detector)

    async def _describe_weights(self, version: ModelVersion, path: Path) -> FileInfo | None:
        """Describe a file of a version's model. Return None if it is missing, or withheld after a restore.

        Raises:
            TryAgain: The version was retired since the caller chose it. Another poll gets its successor.
        """
        if RestoreHold.read(self.store).awaited(version):
            return None
        with suppress(FileNotFoundError):
            return (await _describe_files({path.name: path}))[0]
        current = self.resources.by_name(ModelVersion).get(version.name)
        if current is None or current.status.phase is not version.status.phase:
            raise TryAgain(f"{version.name!r} has just been superseded or revoked", remedy="try again")
        return None

    async def _policy_view(self, policy: MergePolicy) -> PolicyView:
        base = await self._policy_base(policy)
        vectors = [vector for vector in self.resources.vectors() if base and vector.spec.base_model_ref == base.digest]
        return PolicyView(policy, base, vectors, self._policy_versions(policy.name))

    async def _offer_training(self, reply: PollResponse, hospital: str, view: PolicyView) -> None:
        """Add to `reply` a request to retrain from a merged model (`network`) or from the base model (`anew`)."""
        training = self._trainings.choose(hospital, view, utc_now())
        if training is None:
            return
        message, start_version = training
        if start_version is None:
            reply.anew.CopyFrom(message)
        elif weights := await self._describe_weights(start_version, self.store.start_weights(start_version.name)):
            reply.network.CopyFrom(message)
            reply.network.weights.CopyFrom(weights)

    async def _submit_evaluation(self, report: EvaluationReport, call: Call) -> EvaluationReceipt:
        version = self._require_ready(report.version)
        base = await self._require_base(version.spec.base_model_ref)
        receipt = self._evaluations.complete(call.hospital, version, base, report)
        policy_name = version.spec.policy_ref
        status = read_agents(self.store, policy_name).get(call.hospital)
        if status and version in versions_to_evaluate(self._policy_versions(policy_name))[:1]:
            self._save_agent(policy_name, call.hospital, status_after_evaluation(status, version.name, report.refusal))
        call.add_log_fields(version=version.name, base=base.digest, refusal=report.refusal)
        # `said` is the reply text. The log field and the protobuf field are public, and cannot be renamed.
        call.add_log_fields(said=receipt)  # a released name
        return EvaluationReceipt(said=receipt)  # a released name

    # --- Base models

    async def _require_base(self, digest: str) -> BaseModelFolder:
        """Return the base model with this digest. Verification is slow, so the result is cached."""
        if (
            digest not in self._bases
            and DIGEST_PATTERN.fullmatch(digest)
            and self.store.base_file(digest, DISTRIBUTED_FILES[0])
        ):
            self._bases[digest] = await asyncio.to_thread(self.store.base, digest)
        if digest not in self._bases:
            raise NotFound(
                f"the aggregator has no base model {digest!r}", remedy="call Describe to list its base models"
            )
        return self._bases[digest]

    async def _policy_base(self, policy: MergePolicy) -> BaseModelFolder | None:
        """Return a policy's base model, or None if it is missing, ambiguous or damaged."""
        reference = policy.spec.base_model_ref
        cached = find_bases(self._bases.values(), reference)
        if len(cached) == 1:
            return cached[0]
        try:
            base = await asyncio.to_thread(self.store.base, reference)
        except BaseModelError:
            return None
        return self._bases.setdefault(base.digest, base)


def _rpc_method_handler(method: MethodDescriptor, handler: GatedHandler) -> grpc.RpcMethodHandler:
    """Build gRPC's handler of a method. Upload messages stay raw bytes: see datavector.wire.upload_chunks.

    Every method is registered as client-streaming, even if its request is a single message. The `CallGate` then sees
    a call as soon as its headers arrive, and a client that sends nothing more blocks only itself.
    """
    build = grpc.stream_stream_rpc_method_handler if method.server_streaming else grpc.stream_unary_rpc_method_handler
    request_type = getattr(exchange_pb2, method.input_type.name)
    reply_type = getattr(exchange_pb2, method.output_type.name)
    rpc_handler: grpc.RpcMethodHandler = build(
        handler,
        request_deserializer=None if request_type is exchange_pb2.UploadRequest else request_type.FromString,
        response_serializer=reply_type.SerializeToString,
    )
    return rpc_handler


def _server_options(limits: Limits) -> list[tuple[str, int]]:
    max_age_ms = int(limits.max_connection_age_seconds * 1000)
    return [
        ("grpc.max_concurrent_streams", limits.calls_per_hospital),
        ("grpc.so_reuseport", 0),
        ("grpc.server_handshake_timeout_ms", 10_000),
        ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
        ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
        ("grpc.max_connection_age_ms", max_age_ms),
        ("grpc.max_connection_age_grace_ms", max_age_ms),
        ("grpc.keepalive_time_ms", 20_000),
        ("grpc.keepalive_timeout_ms", 10_000),
        ("grpc.http2.ping_timeout_ms", 30_000),  # on a slow link, the ping's reply queues behind data
        ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.max_ping_strikes", 0),
        # A fixed flow-control window instead of an adaptive one: bytes in flight take memory, and are lost when the
        # connection drops. 4 MiB sustain 300 Mbit/s at a round-trip time of 100 ms.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", 4 << 20),
    ]


async def _read_upload_header(call: Call) -> UploadOpen:
    """Read the first message of an upload, which announces the vector and the offset."""
    message = parse_upload_message(await call.read() or b"")
    if isinstance(message, memoryview) or message.WhichOneof("part") != "open":
        raise ProtocolError("the upload did not begin with an `open` message", remedy="send open, chunks, final")
    return message.open


def _parse_records(request: WithdrawRequest) -> WithdrawalRecords:
    """Return the withdrawals and rejoins of a request. A withdrawal that comes without a name gets one."""
    if not (request.only_sent or request.preview or request.withdrawals):
        request.withdrawals.add(name=new_withdrawal_name(), base_digest=request.base_digest)
    return WithdrawalRecords.from_message(request)


def _describe_last_vector(hospital: str, view: PolicyView) -> VectorInfo | None:
    """Describe a hospital's newest first vector, unless it is withdrawn or quarantined."""
    for vector in VectorIndex(view.vectors).eligible:
        spec = vector.spec
        if spec.hospital == hospital and not spec.start:
            return VectorInfo(
                base_digest=spec.base_model_ref,
                sha256=vector.blob_key[1],
                sequence=spec.sequence,
                sample_count=spec.sample_count,
                class_counts=spec.class_counts,
            )
    return None


def _base_files(base: BaseModelFolder) -> dict[str, Path]:
    """Return the files of a base model that hospitals may download, by name."""
    return {name: base.path / name for name in DISTRIBUTED_FILES}


def _release_files(state: Path) -> dict[str, Path]:
    return {path.relative_to(state).as_posix(): path for path in sorted(state.rglob("[!.]*")) if is_file(path)}


async def _describe_files(files: dict[str, Path]) -> list[FileInfo]:
    """Return the name, size and SHA-256 of each file. Raises FileNotFoundError if one has just been deleted."""
    infos = []
    for name, path in files.items():
        stat = path.stat()
        sha256 = await asyncio.to_thread(cached_sha256, path)
        infos.append(FileInfo(name=name, size=stat.st_size, sha256=sha256))
    return infos
