"""The poll reply is translated from the protocol's names, and keeps absent messages apart from empty ones."""

from datavector.wire.names import PollResponse
from datavector.wire.poll_reply import PollReply, RetrainingRequest
from datavector.wire.v1.exchange_pb2 import (
    Account,
    Detector,
    FileInfo,
    Network,
    NextUpdate,
    Notice,
    SentVector,
    Withdrawn,
)


def test_every_field_is_translated():
    message = PollResponse(
        version="skin-2",
        base_digest="sha256:base",
        weights=FileInfo(name="release"),
        poll_seconds=60,
        generation=1,
        revoked=["skin-0"],
        network=Network(version="skin-1", weights=FileInfo(name="start"), generation=2, last_sequence=3),
        withdrawn=Withdrawn(vectors=[SentVector(base_digest="sha256:base", sha256="vector")]),
        account=Account(vectors=[SentVector(base_digest="sha256:base", sha256="served")]),
        anew=Network(last_sequence=4),  # `network` takes precedence
        detector=Detector(file=FileInfo(name="detector"), block=4, threshold=1.2),
        alone=True,
        awaits_withdrawals=True,
        notices=[Notice(subject="skin-1")],
        evaluated=["skin-1"],
        untrained=["nevus"],
        critical="Melanoma",
        next_update=NextUpdate(number=2),
    )
    assert {field.name for field, _ in message.ListFields()} == set(PollResponse.DESCRIPTOR.fields_by_name)
    assert PollReply.from_message(message) == PollReply(
        version="skin-2",
        base_digest="sha256:base",
        weights=FileInfo(name="release"),
        generation=1,
        ood_detector=Detector(file=FileInfo(name="detector"), block=4, threshold=1.2),
        ood_threshold=1.2,
        retraining=RetrainingRequest("skin-1", FileInfo(name="start"), generation=2, last_sequence=3),
        awaits_cohort=True,
        awaits_withdrawals=True,
        notices=(Notice(subject="skin-1"),),
        evaluated=frozenset({"skin-1"}),
        untrained=frozenset({"nevus"}),
        critical="Melanoma",
        next_update=NextUpdate(number=2),
        revoked=("skin-0",),
        withdrawn_vectors=frozenset({("sha256:base", "vector")}),
        account=Account(vectors=[SentVector(base_digest="sha256:base", sha256="served")]),
        poll_seconds=60,
    )


def test_absent_messages_become_none():
    poll = PollReply.from_message(PollResponse())
    assert poll.retraining is None
    assert poll.ood_detector is None
    assert poll.ood_threshold is None
    assert poll.withdrawn_vectors is None
    assert poll.account is None


def test_empty_messages_do_not_become_none():
    poll = PollReply.from_message(PollResponse(anew=Network(), withdrawn=Withdrawn(), account=Account()))
    assert poll.retraining == RetrainingRequest("", FileInfo(), generation=0, last_sequence=0)
    assert poll.withdrawn_vectors == frozenset()
    assert poll.account == Account()
