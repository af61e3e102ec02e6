"""Records which patients and images were used in training, so that they can be kept out of the test split."""

import logging
from collections import Counter
from collections.abc import Iterable, Sequence, Set
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ConfigDict, ValidationError, field_serializer

from agent.data.file_digests import FileDigests
from agent.data.patient_recognition import Recognition, Role, Use, uses_of
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import EntryKind
from datavector.data import ImageDataset, ImageRecord, ImageRef
from datavector.data.image_identity import short_digest
from datavector.utils.fs import write_json
from datavector.utils.paths import is_file
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo

logger = logging.getLogger(__name__)

# Converting images to another format can change their pixels, so that the agent no longer recognises them. It suspects
# such a conversion if more than this fraction of its earlier training images seems to be gone.
MAX_VANISHED_FRACTION = 0.2
USE_SEPARATOR = ":"


class TrainingHistory(BaseModel):
    """Which images and patients this hospital has trained on, as stored in `taught.json`.

    Patient IDs may have changed since the file was written. Before comparing the history with the current data, call
    `follow`, which returns a copy with the current IDs. Every `ImageRecord` passed in must have its pixel digests.

    Attributes:
        images: each training or validation image, as "<pixel digest>:<patient ID digest>". The set also holds their
            `FileDigests`.
        held_out: the images of the test split, in the same form.
        unrevoked_pixels: the pixel digests of the images trained on since the hospital last withdrew all its vectors.
            None until the first training is recorded by its pixels.
        labelled_pixels: one digest per record of the latest training, in any split, made from its pixels and labels.
        whole: False if the hospital may have trained on patients whom this history cannot identify, for example because
            the file was damaged.
        trained: SHA-256 of the newest vector.
        replaced: SHA-256 of the vector before the newest. After a crash, `vector.json` may still name this one.
        delivered: SHA-256 of the newest vector that the aggregator accepted.
        seed: an offset that is added to `training.seed`. It changes when an uploaded vector must be replaced, for
            example because the images have changed.
        joins_patients: whether patients who share an image are kept in one split. Once False, it stays so,
            since the existing splits must not change.
        joins_by_headers: the same for patients whose DICOM headers name one person.
    """

    model_config = ConfigDict(frozen=True)

    format: Literal["datavector-taught/1"]
    images: frozenset[str] = frozenset()
    held_out: frozenset[str] = frozenset()
    unrevoked_pixels: frozenset[str] | None = None
    labelled_pixels: frozenset[str] = frozenset()
    whole: bool = True
    trained: str = ""
    replaced: str = ""
    delivered: str = ""
    seed: int = 0
    joins_patients: bool = False
    joins_by_headers: bool = False

    @classmethod
    def read(cls, state: StateFolder) -> TrainingHistory:
        """Read the history from a state folder; an empty one if there is none yet.

        A damaged file is logged, and gives an empty history that is marked as incomplete.
        """
        try:
            return cls.model_validate_json(state.training_history.read_bytes())
        except FileNotFoundError:
            return EMPTY
        except ValidationError:
            logger.warning("%s cannot be read and is recreated", state.training_history)
            return EMPTY.model_copy(update={"whole": False})

    @field_serializer("images", "held_out", "unrevoked_pixels", "labelled_pixels")
    def _sorted(self, digests: frozenset[str] | None) -> list[str] | None:
        return digests if digests is None else sorted(digests)

    def write(self, state: StateFolder) -> None:
        write_json(state.training_history, self.model_dump(mode="json"), mode=0o600)

    def follow(self, records: Sequence[ImageRecord]) -> tuple[TrainingHistory, Recognition]:
        """Recognise the patients of earlier trainings in `records`, the hospital's entire current data.

        Returns:
            A copy of the history with the patients' current IDs, and a `Recognition` that says which patients were
            trained on and which were held out for testing.
        """
        recognition = Recognition(_read_uses(self.images), _read_uses(self.held_out), records)
        has_unknown_patients = any(record.pixels for record in recognition.records(Role.UNKNOWN))
        may_be_transcoded = recognition.vanished_fraction > MAX_VANISHED_FRACTION and has_unknown_patients
        changes = {
            "images": _replace_uses(self.images, recognition.trained),
            "held_out": _replace_uses(self.held_out, recognition.held_out),
            "whole": self.whole and not may_be_transcoded,
        }
        return self.model_copy(update=changes), recognition

    def find_splits(self, records: Sequence[ImageRecord], folder: Path) -> tuple[set[ImageRef], set[ImageRef]]:
        """Return the records whose patients may have been trained on, and those whose patients were held out.

        Each record is represented by the reference to its first image.
        """
        if not self.images:
            return set(), set()
        _, recognition = self.follow(records)
        trained, held_out = FileDigests(folder).find(recognition.patients[Role.UNKNOWN], self.images, self.held_out)
        trained += recognition.records(Role.TRAINED, Role.TWIN)
        held_out += recognition.records(Role.HELD_OUT)
        return {record.image_refs[0] for record in trained}, {record.image_refs[0] for record in held_out}

    def trained_patients(self) -> set[str]:
        """Return the digests of the IDs of all patients who were trained on. `history_digests` hashes IDs for a lookup.

        The set also contains digests of files. These match no patient, so they do no harm.
        """
        return {digest.rpartition(USE_SEPARATOR)[2] for digest in self.images}

    def pixels(self) -> set[str]:
        """Return the digests of all images that were trained on or held out."""
        return {use.pixels for use in _read_uses(self.images | self.held_out)}

    def last_samples(self, records: Iterable[ImageRecord]) -> list[ImageRecord]:
        """Return those of `records` that were already in the hospital's data at its latest training.

        If any record from that time has since been removed or relabelled, that dataset cannot be rebuilt, so return an
        empty list.
        """
        digests = label_pixels(records)
        is_complete = self.labelled_pixels <= digests.keys()
        return [record for digest, record in digests.items() if digest in self.labelled_pixels] if is_complete else []

    def has_removed_images(self, records: Iterable[ImageRecord]) -> bool:
        """Whether `records` lack an image that was trained on since the hospital last withdrew all its vectors."""
        return not (self.unrevoked_pixels or frozenset()) <= _pixels(records)

    def reconciled(self, state: StateFolder, policy: PolicyInfo, vector: VectorInfo, previous: str) -> TrainingHistory:
        """Check whether the hospital has trained vectors that this history missed, and return a corrected copy.

        The agent's upload log (`state.ledger`) or the aggregator (`policy`) may show such a vector. If it is unknown
        which patients that vector was trained on, the copy is marked as incomplete (`whole=False`).

        Args:
            vector: the vector that has just been trained.
            previous: SHA-256 of the vector that the agent had before; "" if it had none.
        """
        history = self
        # If this history does not know the `previous` vector, that training was not recorded, or its record is lost.
        if previous not in ("", self.trained, self.replaced):
            announcements = state.ledger.announcements(vector.base_digest)
            # The images of the earlier vectors were not recorded. If each of those vectors had as many samples as
            # `vector`, assume that all were trained on the same images, so that the history stays complete (`whole`).
            has_same_size = all(int(earlier.get("sampleCount", 0)) == vector.sample_count for earlier in announcements)
            history = history.model_copy(update={"delivered": previous, "whole": self.whole and has_same_size})
        # The aggregator may hold a vector that another installation of this hospital's agent trained, on unknown
        # patients. That makes the history incomplete, unless that vector is the only upload and equals `vector`.
        repeats_only_vector = (policy.last_vector.sha256, policy.last_vector.sequence) == (vector.sha256, 1)
        if has_foreign_vector(state, policy) and not repeats_only_vector:
            history = history.model_copy(update={"whole": False})
        if not state.ledger.active_vectors():
            history = history.after_withdrawal()
        return history if previous == vector.sha256 else history.model_copy(update={"replaced": previous})

    def after_training(self, images: ImageDataset, folder: Path, sha256: str) -> TrainingHistory:
        """Return the history with one more training, which used `images` and produced the vector `sha256`."""
        training = images.subset("train", "val").records
        test = images.subset("test").records
        history = self.with_images(training, test)
        changes = {"labelled_pixels": frozenset(label_pixels(images)), "trained": sha256}
        files = FileDigests(folder)
        for field, records in (("images", training), ("held_out", test)):
            stored = getattr(history, field)
            # Each start of the agent gets here, and must not open every image for nothing.
            if sha256 != self.trained or not stored.issuperset(files.names_and_ids(records)):
                changes[field] = stored | files.of(records)
        return history.model_copy(update=changes)

    def with_images(self, training: Sequence[ImageRecord], test: Sequence[ImageRecord]) -> TrainingHistory:
        """Return a copy that also has the pixel digests of these images, and of their patients' IDs."""
        pixels = _pixels(training)
        held_out = {use for use in _read_uses(self.held_out) if use.pixels not in pixels} | uses_of(test)
        changes = {
            "images": _replace_uses(self.images, _read_uses(self.images) | uses_of(training)),
            "held_out": _replace_uses(self.held_out, held_out),
            "unrevoked_pixels": (self.unrevoked_pixels or frozenset()) | pixels,
        }
        return self.model_copy(update=changes)

    def after_withdrawal(self) -> TrainingHistory:
        """Return a copy that lists no training image as still in use, because the hospital withdrew all its vectors."""
        return self.model_copy(update={"unrevoked_pixels": frozenset()})


EMPTY = TrainingHistory(format="datavector-taught/1", joins_patients=True, joins_by_headers=True)


def history_digests(patients: Set[str]) -> set[str]:
    """Return the digests under which the history may store these patient IDs: with pixels, and as `FileDigests`."""
    return {digest for patient in patients for digest in (short_digest(patient), short_digest("patient", patient))}


def delivered_vectors(state: StateFolder) -> set[str]:
    """Return the SHA-256 of each vector whose arrival the aggregator has confirmed."""
    entries = state.ledger.entries()
    sent = {entry.sha256 for entry in entries if (entry.what, entry.state) == (EntryKind.VECTOR, "sent")}
    # If the reply to an upload was lost, the upload log has no "sent" entry. `TrainingHistory.delivered` covers that.
    return {*sent, TrainingHistory.read(state).delivered} - {""}


def has_ever_delivered(state: StateFolder) -> bool:
    """Whether the aggregator has confirmed a vector or an evaluation report of this hospital, withdrawn or not."""
    has_reported = any((entry.what, entry.state) == (EntryKind.EVALUATION, "sent") for entry in state.ledger.entries())
    return has_reported or bool(delivered_vectors(state))


def has_complete_history(state: StateFolder, policy: PolicyInfo, vector: VectorInfo) -> bool:
    """Whether the training history lists every patient that this hospital has ever trained on.

    `vector` is the metadata of this agent's vector. It is empty if the agent uploads none.
    """
    # If this agent has no vector but the aggregator has one from this hospital, the history may lack its patients. If
    # this agent has a vector, `reconciled` has already looked for unrecorded vectors, and stored the result in `whole`.
    is_lost = not vector.sha256 and policy.HasField("last_vector")
    return TrainingHistory.read(state).whole and not is_lost


def names_last_vector(policy: PolicyInfo) -> bool:
    """Whether `policy.last_vector` is reliable. The copy in `policy.json` lacks that field, and `next_update` too."""
    return policy.HasField("next_update")


def has_foreign_vector(state: StateFolder, policy: PolicyInfo) -> bool:
    """Whether the aggregator has a vector from this hospital that this agent has no record of."""
    if not names_last_vector(policy):
        return bool(policy.last_sequence) and not (is_file(state.training_history) or is_file(state.announcement))
    if not policy.HasField("last_vector"):
        return False
    trained = TrainingHistory.read(state).trained
    was_sent = (policy.base_digest, policy.last_vector.sha256) in state.ledger.vectors()
    return trained != policy.last_vector.sha256 and not (was_sent and (trained or is_file(state.announcement)))


def _read_uses(digests: Set[str]) -> set[Use]:
    return {Use(*digest.split(USE_SEPARATOR, 1)) for digest in digests if USE_SEPARATOR in digest}


def _replace_uses(digests: Set[str], uses: Set[Use]) -> frozenset[str]:
    file_digests = (digest for digest in digests if USE_SEPARATOR not in digest)
    return frozenset((*file_digests, *map(USE_SEPARATOR.join, uses)))


def _pixels(records: Iterable[ImageRecord]) -> frozenset[str]:
    return frozenset(pixels for record in records for pixels in record.pixels)


def label_pixels(records: Iterable[ImageRecord]) -> dict[str, ImageRecord]:
    """Map a digest of each record's pixels and labels to the record.

    Identical records are numbered before hashing, so that the loss of one of them changes the set of digests.
    """
    copies = Counter[tuple[str, ...]]()
    by_digest = {}
    for record in records:
        content = (*record.pixels, *record.labels)
        copies[content] += 1
        by_digest[short_digest(*content, str(copies[content]))] = record
    return by_digest
