"""The agent's preflight checks: state folder, certificate, policy, base model, data and disk space."""

import errno
import os
import shutil
from pathlib import Path

import pytest
from google.protobuf.json_format import MessageToDict
from PIL import Image

from agent.catalogue.tables import Catalogue
from agent.catalogue_file import write_catalogue
from agent.participant.preparation import preview_images
from agent.runtime import Agent
from agent.settings import AgentSettings, Tls
from agent.state_folder import StateFolder
from agent.training import preflight
from agent.transport.disclosure_ledger import Entry
from datavector.errors import CertificateError, DataError, DiskFull, UsageError
from datavector.utils.fs import write_json
from datavector.wire.v1.exchange_pb2 import FileInfo, PolicyInfo, VectorInfo
from tests.agent.conftest import make_agent_settings
from tests.datavector.training.samples import CLASSES
from tests.files.damage import damages


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o7777


def test_state_folder_has_mode_0700(tmp_path):
    settings = make_agent_settings(tmp_path / "deep" / "state")
    preflight.check_state(settings)
    assert mode(settings.state) == 0o700
    settings.state.chmod(0o755)
    preflight.check_state(settings)
    assert mode(settings.state) == 0o700


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a folder's owner")
def test_state_folder_of_another_user_keeps_its_mode(tmp_path):
    settings = make_agent_settings(tmp_path / "state")
    settings.state.mkdir()
    settings.state.chmod(0o2775)
    os.chown(settings.state, 12345, 12345)
    preflight.check_state(settings)
    assert mode(settings.state) == 0o2775


def test_folder_with_unrelated_files_is_rejected_and_unchanged(tmp_path):
    settings = make_agent_settings(tmp_path / "home")
    settings.state.mkdir(mode=0o755)
    (settings.state / "notes.txt").touch()
    with pytest.raises(UsageError, match=r"holds other files \(notes.txt\)"):
        preflight.check_state(settings)
    assert mode(settings.state) == 0o755
    assert [path.name for path in settings.state.iterdir()] == ["notes.txt"]


def test_policy_must_be_named_if_ambiguous_unless_cached(receiver, connect, tmp_path):
    settings = make_agent_settings(tmp_path)
    client = connect(receiver.address)
    lines = []
    checks = preflight.Preflight(lambda line, _passed: lines.append(line))
    assert checks.check_and_get("aggregator", lambda: preflight.check_aggregator(settings, client)) is None
    assert lines == [
        "FAIL  aggregator   the aggregator has these policies: small, large; ask the aggregator's team in which one to "
        "take part, and set policy to its name"
    ]
    StateFolder(tmp_path).policy.write_text('{"name": "small"}')
    assert preflight.check_aggregator(settings, client)[0].name == "small"


@pytest.fixture
def images(tmp_path):
    """A folder of 40 empty image files."""
    for label in CLASSES[:2]:
        (tmp_path / "images" / label).mkdir(parents=True)
        for number in range(20):
            (tmp_path / "images" / label / f"{number}.png").touch()
    return tmp_path / "images"


def test_corrupt_cached_base_model_is_fetched_again(receiver, connect, small_base, tmp_path, capsys):
    settings = make_agent_settings(tmp_path)
    client = connect(receiver.address)
    policy = next(candidate for candidate in client.describe().policies if candidate.name == "small")
    base, summary = preflight.check_base_model(settings, client, policy)
    assert ", fetched; " in summary
    for file in sorted(base.path.iterdir()):
        for damage in damages(file):
            assert "fetched again, as " in preflight.check_base_model(settings, client, policy)[1], damage
    assert preflight.check_base_model(settings, client, policy)[1].endswith(", cached; vectors get 0% noise")

    shutil.rmtree(base.path)  # a power cut in the middle of a download
    for info in policy.base_files:
        partial = base.path.with_suffix(".partial") / f".{info.name}.{info.sha256[:16]}.part"
        partial.parent.mkdir(exist_ok=True)
        partial.write_bytes(bytes(99))
    assert preflight.check_base_model(settings, client, policy)[0].digest == small_base.digest
    assert "partial download of base.json is damaged" in capsys.readouterr().out


def test_enospc_in_state_folder_raises_disk_full_with_exit_code_1(tmp_path, monkeypatch):
    def raise_enospc(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(preflight, "claim_folder", raise_enospc)
    with pytest.raises(DiskFull) as refusal:
        preflight.check_state(make_agent_settings(tmp_path))
    assert refusal.value.exit_code == 1  # a Job does not retry after exit code 2


def check_data(settings, base, **policy):
    inputs, summary = preview_images(Agent(settings, None, None), base, PolicyInfo(**policy))
    return inputs.images, summary


def test_data_check_fails_if_decoded_images_would_not_fit_on_disk(base, images, tmp_path, small_disk):
    settings = make_agent_settings(tmp_path / "disk" / "state", images)
    small_disk(tmp_path / "disk", 1)
    preflight.check_state(settings)
    records, _ = check_data(settings, base)
    assert sorted(record.path for record in records) == sorted(images.rglob("*.png"))
    decoded = 40 * 3 * base.input.size**2
    (tmp_path / "disk" / "other").write_bytes(bytes((1 << 20) - decoded // 2))
    with pytest.raises(DiskFull, match=f"on the disk of {settings.state}"):
        check_data(settings, base)


def test_stale_decoded_images_count_as_free_space(base, images, tmp_path, small_disk):
    settings = make_agent_settings(tmp_path / "disk" / "state", images)
    small_disk(tmp_path / "disk", 1)
    preflight.check_state(settings)
    StateFolder(settings.state).images.mkdir()
    (StateFolder(settings.state).images / f"{0:064}.pixels").write_bytes(bytes((1 << 20) - 8192))
    check_data(settings, base)


def test_hospital_name_defaults_to_certificate_identity(authority, receiver, connect, tmp_path):
    tls = Tls(certificate=authority / "south.crt", key=authority / "south.key", ca=authority / "ca.crt")
    settings = AgentSettings(aggregator=receiver.address, tls=tls, policy="small", state=tmp_path)
    assert preflight.check_certificate(settings).startswith("issued to south, valid for")
    policy, _ = preflight.check_aggregator(settings, connect(receiver.address, "south"))
    assert policy.name == "small"


def test_aggregator_certificate_is_rejected_as_hospital_certificate(authority, tmp_path):
    tls = Tls(certificate=authority / "aggregator.crt", key=authority / "aggregator.key", ca=authority / "ca.crt")
    with pytest.raises(CertificateError, match=r"is for spiffe://datavector\.local/aggregator"):
        preflight.check_certificate(AgentSettings(aggregator="localhost:1", tls=tls, state=tmp_path))


def test_failed_check_names_relevant_settings(tmp_path):
    lines: list[str] = []
    checks = preflight.Preflight(lambda line, _passed: lines.append(line))
    checks.check("certificate", lambda: preflight.check_certificate(make_agent_settings(tmp_path)))
    assert lines[0].startswith("FAIL  certificate  ")
    with pytest.raises(CertificateError, match=r"tls\.certificate, tls\.key, tls\.ca"):
        checks.raise_first_error()


def test_evaluation_only_hospital_tests_on_all_images_unless_it_trained_before(base, images, tmp_path):
    settings = make_agent_settings(tmp_path / "state", images)
    settings.state.mkdir()
    evaluation_only = settings.model_copy(update={"training": settings.training.model_copy(update={"enabled": False})})
    records, summary = check_data(evaluation_only, base)
    assert {record.split for record in records} == {"test"}
    assert summary == f"{len(records)} images to evaluate releases on"
    StateFolder(settings.state).vector.touch()  # these images were used in an earlier training
    assert {record.split for record in check_data(evaluation_only, base)[0]} > {"train"}


def test_state_folder_from_before_test_splits_gets_no_test_split(base, tmp_path):
    data = tmp_path / "many"
    for label in CLASSES:
        for number in range(30):
            path = data / label / f"{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (8, 8), (number, CLASSES.index(label), 0)).save(path)
    older = make_agent_settings(tmp_path / "older", data)
    newer = make_agent_settings(tmp_path / "newer", data)
    StateFolder(older.state).training.mkdir(parents=True)
    newer.state.mkdir()
    for _ in range(2):
        assert {record.split for record in check_data(older, base)[0]} == {"train", "val"}
        assert {record.split for record in check_data(newer, base)[0]} == {"train", "test"}
        StateFolder(newer.state).training.mkdir(exist_ok=True)


@pytest.mark.parametrize(
    ("removed", "error"),
    [
        ("dark/1*.png", "went into this hospital's last vector, and now there are 29"),
        ("red/*", ", none of red"),
        ("dark/1.png", ""),
    ],
)
def test_data_check_rejects_large_loss_of_images_since_last_vector(base, images, tmp_path, monkeypatch, removed, error):
    settings = make_agent_settings(tmp_path / "state", images)
    settings.state.mkdir()
    monkeypatch.setattr("agent.training.image_choice.without_untrained", lambda images, _: images)  # to count them all
    (images / "bright").mkdir()
    for number in range(5):  # a third class, so that two are left
        (images / "bright" / f"{number}.png").touch()
    trained = [record for record in check_data(settings, base)[0] if record.split == "train"]
    counts = [sum(record.label == label for record in trained) for label in base.classes]
    last = VectorInfo(base_digest=base.digest, sha256="a" * 64, sample_count=len(trained), class_counts=counts)
    write_json(StateFolder(settings.state).announcement, MessageToDict(last))
    for path in images.glob(removed):
        path.unlink()
    if not error:
        check_data(settings, base)
        return
    with pytest.raises(DataError, match=error) as raised:
        check_data(settings, base)
    assert "set data.allow_fewer_images = true" in raised.value.remedy
    assert settings.data
    allowing_fewer = settings.model_copy(update={"data": settings.data.model_copy(update={"allow_fewer_images": True})})
    check_data(allowing_fewer, base)
    write_catalogue(StateFolder(settings.state), Catalogue())
    StateFolder(settings.state).ledger.append(Entry("", "sending", "vector", 1, "a" * 64, "", base.digest))
    StateFolder(settings.state).ledger.decide("withdrawal")
    check_data(settings, base)


@pytest.mark.parametrize(("retrains", "stored_mib", "model_copies"), [(False, 0, 8), (True, 0, 12), (True, 5, 12)])
def test_disk_check_adds_retraining_and_subtracts_stored_files(tmp_path, retrains, stored_mib, model_copies):
    model_bytes = 2**50  # no disk is large enough
    settings = make_agent_settings(tmp_path / "state")
    settings = settings.model_copy(update={"training": settings.training.model_copy(update={"retrain": retrains})})
    state = StateFolder(settings.state)
    state.training.mkdir(parents=True)
    (state.training / "checkpoint").write_bytes(bytes(stored_mib * 2**20))
    policy = PolicyInfo(base_digest="sha256:a", base_files=[FileInfo(size=model_bytes)])
    with pytest.raises(DiskFull) as raised:
        preflight.check_disk(settings, policy)
    needed = model_copies * model_bytes - stored_mib * 2**20
    assert str(raised.value) == str(DiskFull(settings.state, needed=needed))
