"""Watches what an agent reads and sends, by the pixels and the bytes, and asserts the promises about consent."""

import hashlib
from contextlib import contextmanager

import datavector.training.train
from agent.consent import guard
from agent.evaluation import evaluator, guest_evaluator
from agent.training import finetune
from agent.transport import offline_spool
from agent.transport.client import Client
from agent.transport.connection import Connection
from datavector.data import ImageDataset
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import Part, VectorInfo
from tests.agent.histories.archive import numbers_in


class Witness:
    """Wraps the trainer, the decoder and the transport, which all still run.

    Args:
        meanwhile: called wherever time passes during a task.
        on_call: called before each RPC, and after it with `is_reply`; it may raise.

    Attributes:
        images_by_work: what each vector and report has read, by its SHA-256.
    """

    def __init__(self, monkeypatch, archive, backbones, meanwhile, on_call):
        self.images_by_work = {}
        self._archive = archive
        self._backbones = backbones
        self._meanwhile = meanwhile
        self._on_call = on_call
        self._images_by_question = {}
        self._read = frozenset()
        for owner, name, wrapper in (
            (ImageDataset, "decode", self._decode),
            (datavector.training.train, "train", self._train),
            (finetune, "_write_vector", self._write_vector),
            (evaluator.ReleaseEvaluator, "evaluate", self._evaluate),
            (guest_evaluator.GuestEvaluator, "evaluate", self._evaluate),
            (Client, "submit_evaluation", self._submit_evaluation),
            (guard, "erase_caches_and_reports", self._erase),
            (Connection, "unary", self._unary),
            (offline_spool, "write_bundle", self._write_bundle),
        ):
            wrap(monkeypatch, owner, name, wrapper)

    def _decode(self, decode, *arguments, **options):
        images = decode(*arguments, **options)
        self._read |= numbers_in(images.images)
        assert not numbers_in(images.images) & self._archive.excluded, "a task begins with an excluded image"
        return images

    def _train(self, train, base, training, validation, *arguments, on_epoch, **options):
        self._read = numbers_in(training.images) | numbers_in(validation.images)

        def after_epoch(report):
            on_epoch(report)
            self._meanwhile()

        return train(base, training, validation, *arguments, on_epoch=after_epoch, **options)

    def _write_vector(self, write, *arguments):
        sha256 = write(*arguments)
        self.images_by_work.setdefault(sha256, self._read)
        return sha256

    def _evaluate(self, evaluate, *arguments):
        self._read = frozenset()
        return evaluate(*arguments)

    def _submit_evaluation(self, complete, client, report, base):
        if self._read:  # otherwise it is a refusal, or a guest's earlier answer
            self.images_by_work[sha256_of(report)] = self._read
        self._meanwhile()
        return complete(client, report, base)

    def _erase(self, erase, state):
        assert not self._archive.is_away, "work is discarded although consent cannot be checked"
        erase(state)

    def _unary(self, unary, client, method, request, reply_type):
        self._on_call(is_reply=False)
        self._leaves(request)  # each attempt to upload a vector begins with its announcement
        reply = unary(client, method, request, reply_type)
        self._on_call(is_reply=True)
        return reply

    @contextmanager
    def _write_bundle(self, write_bundle, *arguments, **options):
        def add_part(content):
            part = Part.FromString(content)
            if part.method == "Upload":
                self._leaves(VectorInfo(sha256=part.call))
            elif kind := {"BeginUpload": VectorInfo, "CompleteVisit": EvaluationReport}.get(part.method):
                self._leaves(kind.FromString(part.message))
            add(content)

        with write_bundle(*arguments, **options) as add:
            yield add_part

    def _leaves(self, message):
        if isinstance(message, VectorInfo):
            self._assert_consent(self.images_by_work[message.sha256])
        elif isinstance(message, EvaluationReport) and not message.refusal:
            images = self.images_by_work[sha256_of(message)]
            self._assert_consent(images)
            backbone = self._backbones[message.version]
            for field, subject in (("validation", message.version), ("sums", backbone), ("guest", backbone)):
                if message.HasField(field):
                    earlier = self._images_by_question.setdefault((field, subject), set())
                    assert not earlier & self._archive.excluded, f"{field} is sent before and after an exclusion"
                    earlier |= images

    def _assert_consent(self, images):
        assert not images & self._archive.excluded, "work leaves that has read an excluded image"
        assert not self._archive.is_away, "work leaves although consent cannot be checked"


def wrap(monkeypatch, owner, name, wrapper):
    """Replace a function by `wrapper`, which gets the original as its first argument."""
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options))


def sha256_of(report) -> str:
    return hashlib.sha256(report.SerializeToString(deterministic=True)).hexdigest()
