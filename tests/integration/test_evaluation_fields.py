"""Every field of an evaluation passes through the wire and the store, and the ledger lists every field that is sent.

These three are written by hand. The tests enumerate the fields, so a new one fails them until all three handle it.
"""

import dataclasses
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from google.protobuf.descriptor import Descriptor
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from agent.ledger_report import print_entry
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import EntryKind
from aggregator.store.files import Store
from datavector.artifacts.base_model import BaseModelFolder
from datavector.evaluation.patient_counts import (
    Baseline,
    PatientEvaluation,
    PatientFlow,
    evaluate_logits,
    evaluate_subgroups,
)
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.roc import SCORE_BINS
from datavector.labels import Classes, multilabel_classes
from datavector.wire.evaluation_reports import parse_evaluation, write_evaluation
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import PATIENT_IDS_SOME, VectorInfo


def populated_evaluation(*, is_multilabel: bool) -> tuple[PatientEvaluation, Classes]:
    random = np.random.default_rng(0)
    classes = multilabel_classes(("a", "b")) if is_multilabel else Classes("abcd")
    labels = random.integers(0, 2, (47, 2)) if is_multilabel else np.repeat([0, 1, 2, 3], [20, 20, 3, 4])
    logits = random.normal(size=(47, 4))
    results = evaluate_logits(labels, logits, min_patients=5, is_ood=np.arange(47) < 2)
    subgroups = evaluate_subgroups(labels[2:], logits[2:], [], [{"sex": "female"}] * 45, 5)
    flow = PatientFlow(training=90, held_out=52, left_out=5)
    baseline = Baseline(71, 6, -1, 13) if is_multilabel else None  # it needs untouched patients
    about = {"labels": "histology"}
    return PatientEvaluation(
        results, subgroups, about, is_multilabel, flow, PatientIds.SOME, 45, baseline, 1.14
    ), classes


def flatten(record: Any, path: str = "") -> dict[str, Any]:
    """Return the values of nested dataclasses and dicts by path, with arrays as lists."""
    if dataclasses.is_dataclass(record):
        record = vars(record)
    if not isinstance(record, dict):
        return {path: record.round(9).tolist() if isinstance(record, np.ndarray) else record}
    return {key: value for name, part in record.items() for key, value in flatten(part, f"{path}/{name}").items()}


def fields_at_default(record: Any) -> set[str]:
    names = set()
    for field in dataclasses.fields(record):
        value = getattr(record, field.name)
        if value is field.default or (isinstance(value, dict) and not value):
            names.add(field.name)
        elif dataclasses.is_dataclass(value):
            names |= fields_at_default(value)
    return names


def test_round_trip_samples_populate_every_field():
    multiclass, multilabel = (populated_evaluation(is_multilabel=flag)[0] for flag in (False, True))
    assert fields_at_default(multiclass) & fields_at_default(multilabel) == set()


@pytest.mark.parametrize("is_multilabel", [False, True])
@pytest.mark.parametrize("patient_ids", PatientIds)
def test_evaluation_survives_wire_and_store(tmp_path, is_multilabel, patient_ids):
    sent, classes = populated_evaluation(is_multilabel=is_multilabel)
    sent = dataclasses.replace(sent, patient_ids=patient_ids)
    report = EvaluationReport()
    write_evaluation(report, sent)
    received = parse_evaluation(EvaluationReport.FromString(report.SerializeToString()), classes)
    assert flatten(received) == flatten(sent)
    store = Store(tmp_path)
    store.save_evaluation("brain-1", "north", received)
    assert flatten(store.load_evaluations("brain-1")["north"]) == flatten(sent)


def test_unrecognized_patient_id_code_parses_as_unknown():
    sent, classes = populated_evaluation(is_multilabel=False)
    report = EvaluationReport()
    write_evaluation(report, sent)
    report.patient_ids = 99
    assert parse_evaluation(report, classes).patient_ids is PatientIds.UNKNOWN


# --- The ledger. Its messages are for a base model with two classes, and need not be consistent.

RELIABILITY = {"bin_images": [7], "bin_recognised": [5], "bin_confidence": [4.5]}
HISTOGRAMS = [1] * (4 * SCORE_BINS)
MESSAGES = {
    EntryKind.ANNOUNCEMENT: VectorInfo(
        base_digest="sha256:ab", sha256="cd", size=9, sequence=2, sample_count=30, class_counts=[20, 10],
        start="small-1", generation=1, top_up_of=1, sent_before=True,
        training={"epochs": 12, "steps": 200, "learning_rate": 5e-5, "noise": 0.08},
    ),
    EntryKind.EVALUATION: EvaluationReport(
        version="small-1",
        validation={
            "labels": [1], "predictions": [1], "images": [7], "scores": HISTOGRAMS, "refused": [1, 2], **RELIABILITY,
            "rest": {"answers": [3, 4], "scores": [1] * (2 * SCORE_BINS), **RELIABILITY},
        },
        refusal="too far",
        groups=[{"trait": "sex", "value": "female", "scores": HISTOGRAMS}],
        about={"labels": "histology"},
        touched=True,
        patients={"taught": 90, "held_out": 30, "left_out": 5, "evaluated": 22},
        patient_ids=PATIENT_IDS_SOME,
        baseline={"auroc": 71, "difference": 6, "low": -4, "high": 13},
        ood_need_percent=114,
    ),
}  # fmt: skip


def leaf_fields(descriptor: Descriptor, prefix: str = "") -> Iterator[str]:
    for field in descriptor.fields:
        if field.message_type and not field.message_type.GetOptions().map_entry:
            yield from leaf_fields(field.message_type, f"{prefix}{field.name}.")
        else:
            yield f"{prefix}{field.name}"


def with_changed_field(message: Message, path: str) -> Message:
    """Return a copy in which a scalar field, or the first element of a repeated one, has another value."""
    changed = type(message).FromString(message.SerializeToString())
    *parents, name = path.split(".")
    owner: Any = changed
    for parent in parents:
        owner = getattr(owner, parent)
        owner = owner if isinstance(owner, Message) else owner[0]
    value = getattr(owner, name)
    assert value, f"give {path} a value in MESSAGES"

    def changed_value(scalar: Any) -> Any:
        return f"x{scalar}" if isinstance(scalar, str) else type(scalar)(scalar // 2)

    if isinstance(value, str | int | float):
        setattr(owner, name, changed_value(value))
    else:
        key = next(iter(value)) if hasattr(value, "keys") else 0
        value[key] = changed_value(value[key])
    return changed


@pytest.mark.parametrize("kind", MESSAGES)
def test_ledger_report_shows_every_sent_field(kind, small_base: BaseModelFolder, tmp_path, capsys):
    state = StateFolder(tmp_path)
    state.base(small_base.digest).parent.mkdir(parents=True)
    state.base(small_base.digest).symlink_to(small_base.path)

    def describe(message: Message) -> str:
        payload = MessageToDict(message)
        with state.ledger.sending(kind, to="aggregator", base=small_base.digest, payload=payload):
            pass
        print_entry(state, len(state.ledger.entries()) - 1)
        lines = capsys.readouterr().out.splitlines()[1:]  # the first has the time
        assert not lines[0].startswith("Another version"), "the raw JSON was printed"
        return "\n".join(lines)

    message = MESSAGES[kind]
    original = describe(message)
    assert describe(message) == original
    paths = leaf_fields(message.DESCRIPTOR)
    assert [path for path in paths if describe(with_changed_field(message, path)) == original] == []
