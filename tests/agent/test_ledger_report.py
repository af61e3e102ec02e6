"""`datavector agent ledger`: the listing of the audit log, and the details of single entries."""

import numpy as np
import pytest
from google.protobuf.json_format import MessageToDict

from agent.ledger_report import print_entry, print_ledger
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import EntryKind
from agent.transport.upload import upload
from datavector.errors import UsageError
from datavector.evaluation.roc import SCORE_BINS
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import Counts
from tests.peers.serving import announce, write_random_vector


@pytest.fixture
def state(receiver, small_base, connect, tmp_path):
    """A state folder after an upload, an evaluation and a withdrawal."""
    folder = tmp_path / "state"
    cached_base = folder / "bases" / small_base.digest.removeprefix("sha256:")
    cached_base.parent.mkdir(parents=True)
    cached_base.symlink_to(small_base.path)
    client = connect(receiver.address)
    client.ledger = StateFolder(folder).ledger
    vector = write_random_vector(StateFolder(folder).vector, small_base, seed=1)
    upload(client, vector, announce(vector, small_base))
    scores = np.zeros((2, 2, SCORE_BINS), dtype=int)
    scores[:, 0, 5], scores[:, 1, 80] = (2, 7), (7, 2)
    counts = Counts(labels=[0, 1], predictions=[0, 0], images=[7, 2], scores=scores.ravel().tolist(), refused=[0, 5])
    report = EvaluationReport(version="small-1", validation=counts, about={"labels": "two readers"})
    report.groups.add(trait="sex", value="female", scores=counts.scores)
    with client.ledger.sending(EntryKind.EVALUATION, to="site", base=small_base.digest, payload=MessageToDict(report)):
        pass
    client.withdraw(reason="a trial")
    return StateFolder(folder)


def test_listed_line_numbers_show_uploaded_content(state, small_base, capsys):
    print_ledger(state, as_json=False)
    printed = [line.split() for line in capsys.readouterr().out.splitlines()]
    lines = {f"{step} {kind}": int(number) for number, _, step, kind, *_ in printed}

    def show(kind: str) -> str:
        print_entry(state, lines[kind])
        return capsys.readouterr().out

    assert "6  a" in show("sending announcement")
    vector = show("sending vector")
    assert all(spec.name in vector for spec in small_base.vector_layout.tensors)
    evaluation = show("sending evaluation")
    assert "7  a -> a" in evaluation
    assert "2  b -> a" in evaluation
    assert "5  b" in evaluation.partition("out of distribution")[2]
    assert evaluation.count("0       7  a, 0.966 to 0.973") == 2
    assert "Those of them whose sex is female, by their score for each class" in evaluation
    assert "Dataset description (labels): two readers" in evaluation
    assert '"reason": "a trial"' in show("sending withdrawal")


@pytest.mark.parametrize(
    ("kind", "payload", "expected"),
    [
        (
            EntryKind.ANNOUNCEMENT,
            {"sha256": "ab", "sampleCount": "9"},
            "It announces vector ab, trained on 9 images:\n",
        ),
        (EntryKind.ANNOUNCEMENT, None, "The content was not recorded"),
        (EntryKind.EVALUATION, {"version": "small-2", "ofANewerVersion": 7}, '"ofANewerVersion": 7'),
        (EntryKind.EVALUATION, {"validation": {"labels": [5], "predictions": [5], "images": ["7"]}}, '"images": [\n'),
        (
            EntryKind.EVALUATION,
            {"version": "small-2", "sums": {"counts": ["30"], "second": [4.25]}},
            'The report on small-2.\nFeature statistics of the training images: {"counts": ["30"], "second": [4.25]}',
        ),
        (
            EntryKind.ANNOUNCEMENT,
            {"training": {"epochs": 4, "steps": 28, "learningRate": 5e-5, "noise": 0.08}},
            "Training: 4 epochs, 28 steps, peak learning rate 5e-05, noise 8%.",
        ),
        (
            EntryKind.EVALUATION,
            {"baseline": {"auroc": 71, "difference": 6, "low": -1, "high": 13}},
            "71% on the same patients. The release's differs by +6 points (95% interval -1 to +13).",
        ),
        (EntryKind.EVALUATION, {"guest": {"noise": "9"}}, 'statistics, with noise, in units of 2^-20: {"noise": "9"}'),
    ],
)
def test_entries_written_by_other_versions_are_printed(state, small_base, capsys, kind, payload, expected):
    state.ledger.decide("rejoin")
    with state.ledger.sending(kind, to="site", base=small_base.digest, payload=payload):
        pass
    print_entry(state, len(state.ledger.entries()) - 1)
    assert expected in capsys.readouterr().out


def test_unknown_line_number_is_usage_error(state):
    with pytest.raises(UsageError, match="has no line 99"):
        print_entry(state, 99)
