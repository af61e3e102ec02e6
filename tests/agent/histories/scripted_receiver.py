"""The real receiver, whose requests come from a test instead of the planner: in any order, and more than once."""

import numpy as np

from aggregator.receiver.service import Receiver
from aggregator.resources.vector import last_sequence
from aggregator.resources.version import ModelVersion
from datavector.artifacts.safetensors_io import FLOAT, write_tensors
from datavector.head.private_statistics import ClippingFrame
from datavector.wire.guest_statistics import to_frame_message
from datavector.wire.names import EvaluationReceipt, EvaluationReport
from datavector.wire.poll_reply import version_of
from datavector.wire.v1.exchange_pb2 import NextUpdate


class ScriptedReceiver(Receiver):
    """Repeats each request until it is answered.

    Attributes:
        to_evaluate: a version's name, or None.
        to_train_from: the same; "" asks for a top-up.
        backbones: a number for each version.
    """

    def begin(self, base):
        self.base = base
        self.update = NextUpdate(number=1)
        self.to_evaluate = None
        self.to_train_from = None
        self.backbones = {}
        self.reports = []
        self._versions = {}

    def publish(self, *, same_backbone=False) -> str:
        name = f"small-{len(self._versions)}"
        self.backbones[name] = max(self.backbones.values(), default=0) + (not same_backbone)
        entry = {"dataVector": "south-0", "hospital": "south", "digest": f"sha256:{64 * '0'}", "sampleCount": 1}
        spec = {"policyRef": "small", "baseModelRef": self.base.digest, "method": {}, "body": 64 * "b"}
        spec |= {"inputs": [entry | {"toldCount": 1}], "inputsHash": 64 * "0"}
        self._versions[name] = ModelVersion.parse({"metadata": {"name": name}, "spec": spec})
        layout = self.base.trainable_layout
        with self.base.open() as file:
            tensors = []
            for tensor in layout.tensors:
                shift = len(self._versions) if tensor.name in self.base.head_tensors else self.backbones[name]
                tensors.append(file.read(tensor.name) + np.float32(1e-6 * shift))
        write_tensors(self.store.weights(name), layout, tensors)
        return name

    def _require_ready(self, version_name):
        return self._versions[version_name]

    def _require_start_version(self, info, _hospital):
        return self._versions[version_of(info.start)]

    async def _describe(self, request, call):
        reply = await super()._describe(request, call)
        reply.policies[0].next_update.CopyFrom(self.update)
        return reply

    async def _offer_work(self, reply, call, request, **_):
        reply.next_update.CopyFrom(self.update)
        if self.to_evaluate:
            await self._offer_weights(reply, self._versions[self.to_evaluate])
            reply.directions = np.eye(2, self.base.features, dtype=FLOAT).tobytes()
            if request.guest:
                reply.frame.CopyFrom(to_frame_message(ClippingFrame(np.zeros(2), 5.0)))
        sequence = last_sequence(self.resources.vectors(), call.hospital, self.base.digest)
        if self.to_train_from is None or not sequence:
            return
        training = reply.network if self.to_train_from else reply.anew
        training.last_sequence = sequence
        if self.to_train_from:
            training.version = self.to_train_from
            training.generation = 1
            training.weights.CopyFrom(await self._describe_weights(self._versions[self.to_train_from]))

    async def _upload(self, request, call):
        reply = await super()._upload(request, call)
        (spec,) = (vector.spec for vector in self.resources.vectors() if vector.name == reply.vector)
        if (spec.start or spec.top_up_of) and (spec.start or "") == self.to_train_from:
            self.to_train_from = None
        return reply

    async def _submit_evaluation(self, content, _call):
        report = EvaluationReport.FromString(content)
        self.reports.append(report)
        if report.version == self.to_evaluate:
            self.to_evaluate = None
        return EvaluationReceipt()
