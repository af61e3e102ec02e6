"""The aggregator's reply to an agent's poll (`PollResponse`), with the protocol's names translated."""

from collections.abc import Iterable
from dataclasses import dataclass

from datavector.wire.names import PollResponse
from datavector.wire.v1.exchange_pb2 import Account, Detector, FileInfo, Network, NextUpdate, Notice, SentVector


def start_label(version: str, replaced_sequence: int) -> str:
    """Return `Network.version`. Agents derive their seed from it, and with its old seed a replacement would cancel."""
    return f"{version}+{replaced_sequence}" if replaced_sequence else version


def version_of(label: str) -> str:
    """Return the name of the version in a `start_label`."""
    return label.partition("+")[0]


@dataclass(frozen=True)
class RetrainingRequest:
    """A request to train another vector.

    Attributes:
        label: the `start_label` of the merged model to start from; empty for the base model, with another seed.
        weights: the file of that merged model.
        generation: the generation of the new vector.
        last_sequence: the highest sequence number of the hospital's vectors at the aggregator.
    """

    label: str
    weights: FileInfo
    generation: int
    last_sequence: int

    @property
    def version(self) -> str:
        return version_of(self.label)

    @property
    def name(self) -> str:
        """A name that no other training of this hospital has. It determines the seed, so it must not change."""
        return self.label or f"anew after {self.last_sequence}"

    @classmethod
    def from_message(cls, message: Network) -> RetrainingRequest:
        return cls(
            label=message.version,
            weights=message.weights,
            generation=message.generation,
            last_sequence=message.last_sequence,
        )


@dataclass(frozen=True)
class PollReply:
    """What the aggregator asks of a hospital, and what it has revoked or withdrawn.

    Attributes:
        version: the release to evaluate; empty if there is no new one.
        base_digest: the base model of that release.
        weights: the file of its weights.
        generation: that of the release, which has had one merge more.
        ood_detector: the release's out-of-distribution detector; None if it has none.
        ood_threshold: the multiple of its threshold that the hospital applies; None if the hospital may still set it.
        retraining: None if no retraining is requested.
        awaits_cohort: the hospital's vector enters a model only after other hospitals have sent new ones.
        revoked: the revoked or unknown versions among those that the poll named.
        withdrawn_vectors: base digest and SHA-256 of the hospital's last withdrawn vectors. None if the reply
            does not say; an empty set means that the aggregator knows of no withdrawal.
        account: the hospital's uploads and erasures, as the aggregator has them; None if the reply does not say.
        awaits_withdrawals: the aggregator was restored, and needs this hospital's withdrawals, even if there are none.
        poll_seconds: the time until the next poll.
        next_update: whether new images are wanted now.
        notices: the hospital's work that is not used.
        evaluated: the versions of which the aggregator has the hospital's evaluation results.
        untrained: the classes that the release never predicts.
        critical: the class that must not be overlooked, as the policy spells it; "" for none.
    """

    version: str
    base_digest: str
    weights: FileInfo
    generation: int
    ood_detector: Detector | None
    ood_threshold: float | None
    retraining: RetrainingRequest | None
    awaits_cohort: bool
    revoked: tuple[str, ...]
    withdrawn_vectors: frozenset[tuple[str, str]] | None
    account: Account | None
    awaits_withdrawals: bool
    poll_seconds: int
    next_update: NextUpdate
    notices: tuple[Notice, ...]
    evaluated: frozenset[str]
    untrained: frozenset[str]
    critical: str

    @classmethod
    def from_message(cls, message: PollResponse) -> PollReply:
        return cls(
            version=message.version,
            base_digest=message.base_digest,
            weights=message.weights,
            generation=message.generation,
            ood_detector=message.detector if message.HasField("detector") else None,
            ood_threshold=message.detector.threshold if message.detector.HasField("threshold") else None,
            retraining=_retraining_request(message),
            awaits_cohort=message.alone,
            revoked=tuple(message.revoked),
            withdrawn_vectors=vector_keys(message.withdrawn.vectors) if message.HasField("withdrawn") else None,
            account=message.account if message.HasField("account") else None,
            awaits_withdrawals=message.awaits_withdrawals,
            poll_seconds=message.poll_seconds,
            next_update=message.next_update,
            notices=tuple(message.notices),
            evaluated=frozenset(message.evaluated),
            untrained=frozenset(message.untrained),
            critical=message.critical,
        )


def _retraining_request(message: PollResponse) -> RetrainingRequest | None:
    """Return the request to retrain from a merged model (`network`), or else from the base model (`anew`)."""
    if message.HasField("network"):
        return RetrainingRequest.from_message(message.network)
    return RetrainingRequest.from_message(message.anew) if message.HasField("anew") else None


def vector_keys(vectors: Iterable[SentVector]) -> frozenset[tuple[str, str]]:
    """Return the base digest and the SHA-256 of each vector."""
    return frozenset((vector.base_digest, vector.sha256) for vector in vectors)
