"""The real receiver, whose requests come from a test instead of the planner: in any order, and more than once."""

import numpy as np

from aggregator.receiver.service import Receiver
from aggregator.resources.vector import last_sequence
from aggregator.resources.version import ModelVersion
from aggregator.store.hospital_withdrawals import read_withdrawals
from datavector.artifacts.safetensors_io import write_tensors
from datavector.wire.names import EvaluationReceipt
from datavector.wire.poll_reply import version_of
from datavector.wire.v1.exchange_pb2 import NextUpdate


class ScriptedReceiver(Receiver):
    """Repeats each request until it is answered.

    Attributes:
        to_evaluate: a version's name, or None.
        to_train_from: the same; "" asks for a top-up.
    """

    def begin(self, base):
        self.base = base
        self.update = NextUpdate(number=1)
        self.to_evaluate = None
        self.to_train_from = None
        self.reports = []
        self.work_while_withdrawn = 0
        self._versions = {}

    def publish(self) -> str:
        name = f"small-{len(self._versions)}"
        entry = {"dataVector": "south-0", "hospital": "south", "digest": f"sha256:{64 * '0'}", "sampleCount": 1}
        spec = {"policyRef": "small", "baseModelRef": self.base.digest, "method": {}, "body": 64 * "b"}
        spec |= {"inputs": [entry], "inputsHash": 64 * "0"}
        self._versions[name] = ModelVersion.parse({"metadata": {"name": name}, "spec": spec})
        layout = self.base.trainable_layout
        with self.base.open() as file:
            shift = np.float32(1e-6 * len(self._versions))
            tensors = [file.read(tensor) + shift * (tensor not in self.base.head_tensors) for tensor in layout.by_name]
        for path in (self.store.weights(name), self.store.start_weights(name)):
            write_tensors(path, layout, tensors)
        return name

    def _require_ready(self, version_name):
        return self._versions[version_name]

    def _require_start_version(self, info, _hospital):
        return self._versions[version_of(info.start)]

    async def _describe(self, request, call):
        reply = await super()._describe(request, call)
        reply.policies[0].next_update.CopyFrom(self.update)
        return reply

    async def _offer_work(self, reply, call, _request):
        reply.next_update.CopyFrom(self.update)
        if self.to_evaluate:
            reply.version = self.to_evaluate
            reply.base_digest = self.base.digest
            reply.weights.CopyFrom(await self._describe_file(self.to_evaluate, self.store.weights))
        sequence = last_sequence(self.resources.vectors(), call.hospital, self.base.digest)
        if self.to_train_from is None or not sequence:
            return
        training = reply.network if self.to_train_from else reply.anew
        training.last_sequence = sequence
        if self.to_train_from:
            training.version = self.to_train_from
            training.generation = 1
            training.weights.CopyFrom(await self._describe_file(self.to_train_from, self.store.start_weights))

    async def _describe_file(self, name, path_of):
        return await self._describe_weights(self._versions[name], path_of(name))

    async def _upload(self, request, call):
        reply = await super()._upload(request, call)
        self._count_if_withdrawn(call.hospital)
        (spec,) = (vector.spec for vector in self.resources.vectors() if vector.name == reply.vector)
        if (spec.start or spec.top_up_of) and (spec.start or "") == self.to_train_from:
            self.to_train_from = None
        return reply

    async def _submit_evaluation(self, report, call):
        self._count_if_withdrawn(call.hospital)
        self.reports.append(report)
        if report.version == self.to_evaluate:
            self.to_evaluate = None
        return EvaluationReceipt()

    def _count_if_withdrawn(self, hospital):
        if read_withdrawals(self.store.root, hospital).standing(self.base.digest):
            self.work_while_withdrawn += 1
