"""Atomic writes, folder ownership markers, locks and disk-full errors."""

import errno
import hashlib
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from datavector.errors import DiskFull, UsageError
from datavector.utils.fs import (
    atomic_write,
    canonical_json,
    claim_folder,
    link_or_copy,
    locked,
    remove_temporary_files,
    sha256_file,
    translate_disk_full,
    write_json,
)


def test_atomic_write_replaces_existing_file(tmp_path):
    path = tmp_path / "deep" / "down" / "file"
    for content in (b"first", b"second"):
        with atomic_write(path) as file:
            file.write(content)
    assert path.read_bytes() == b"second"
    assert list(path.parent.iterdir()) == [path]


def test_exception_during_atomic_write_keeps_old_file_and_removes_temporary_file(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(b"before")

    def write_half() -> None:
        with atomic_write(path) as file:
            file.write(b"half")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        write_half()
    assert path.read_bytes() == b"before"
    assert list(tmp_path.iterdir()) == [path]


def test_sigkill_during_atomic_write_keeps_old_file(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(b"before")
    script = (
        "import sys; from pathlib import Path; from datavector.utils.fs import atomic_write\n"
        "with atomic_write(Path(sys.argv[1])) as file:\n"
        "    file.write(b'half'); file.flush(); print('written', flush=True); sys.stdin.read()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", script, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout.readline() == b"written\n"
        process.send_signal(signal.SIGKILL)
    assert path.read_bytes() == b"before"


@pytest.mark.parametrize("mode", [0o600, 0o644])
def test_write_json_sets_requested_file_mode(tmp_path, mode):
    write_json(tmp_path / "file", {}, mode=mode)
    assert (tmp_path / "file").stat().st_mode & 0o777 == mode


def test_atomic_write_tolerates_file_system_that_rejects_chmod(tmp_path, monkeypatch):
    def reject_chmod(*_: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")  # as FAT does

    monkeypatch.setattr(os, "fchmod", reject_chmod)
    with atomic_write(tmp_path / "letter") as file:
        file.write(b"whole")
    assert (tmp_path / "letter").read_bytes() == b"whole"


def test_remove_temporary_files_removes_only_atomic_write_leftovers(tmp_path):
    script = """
import os, pathlib
from datavector.utils.fs import atomic_write
open_files = [atomic_write(pathlib.Path(name)) for name in ("state.json", "deep/model.pt")]
for file in open_files:
    file.__enter__()
os._exit(0)
"""
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, env={"PYTHONPATH": str(Path.cwd())})
    unrelated = {".hidden", ".bashrc.20240101", ".model.onnx.0123456789abcdef.part", "state.json", "deep"}
    for name in unrelated - {"deep"}:
        (tmp_path / name).write_bytes(b"x")
    assert len(list(tmp_path.rglob(".*.*"))) == 4
    remove_temporary_files(tmp_path, recursive=False)
    assert {path.name for path in tmp_path.iterdir()} == unrelated
    assert len(list((tmp_path / "deep").iterdir())) == 1
    remove_temporary_files(tmp_path)
    assert list((tmp_path / "deep").iterdir()) == []
    assert {path.name for path in tmp_path.iterdir()} == unrelated


def test_claimed_folder_is_rejected_for_another_component(tmp_path):
    for name in ("lost+found", "releases"):  # Kubernetes creates the second for `datavector serve`
        (tmp_path / name).mkdir()
    claim_folder(tmp_path, "agent")
    (tmp_path / "ledger").touch()
    claim_folder(tmp_path, "agent")
    with pytest.raises(
        UsageError, match=r"holds other files \(\.datavector-agent\), and was not created by the aggregator"
    ):
        claim_folder(tmp_path, "aggregator")


def test_claim_folder_rejects_newer_format_or_corrupted_marker(tmp_path):
    (tmp_path / ".datavector-agent").write_text('{"format": "datavector-agent/99", "needs": "7.1"}')
    with pytest.raises(UsageError, match=r"has the format datavector-agent/99, .* needs DataVector 7\.1 or newer"):
        claim_folder(tmp_path, "agent")
    (tmp_path / ".datavector-agent").write_text("{")
    with pytest.raises(UsageError, match=r"\.datavector-agent is damaged"):
        claim_folder(tmp_path, "agent")


def test_remove_temporary_files_ignores_missing_folder(tmp_path):
    remove_temporary_files(tmp_path / "absent")


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_enospc_and_edquot_are_translated_to_disk_full(tmp_path, code):
    with (
        pytest.raises(DiskFull, match=r"no space left for 3 MiB on the disk of"),
        translate_disk_full(tmp_path, needed=3 << 20),
    ):
        raise OSError(code, os.strerror(code))


def test_translate_disk_full_passes_other_os_errors_through(tmp_path):
    with pytest.raises(PermissionError), translate_disk_full(tmp_path):
        raise PermissionError(errno.EACCES, "no")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="this system has no /dev/full")
def test_writing_to_dev_full_raises_disk_full():
    with (
        pytest.raises(DiskFull),
        translate_disk_full(Path("/dev/full")),
        Path("/dev/full").open("wb", buffering=0) as file,
    ):
        file.write(b"x")


def test_sha256_file_matches_hashlib(tmp_path):
    content = os.urandom(3 << 20)
    (tmp_path / "file").write_bytes(content)
    assert sha256_file(tmp_path / "file") == hashlib.sha256(content).hexdigest()


def test_canonical_json_is_compact_and_independent_of_key_order():
    assert (
        canonical_json({"b": [1, 2.5], "a": "é"})
        == canonical_json({"a": "é", "b": [1, 2.5]})
        == ('{"a":"é","b":[1,2.5]}'.encode())
    )


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.ENOLCK, errno.ENOTSUP])
def test_lock_on_a_file_system_without_locks_names_the_folder(tmp_path, monkeypatch, code):
    def unsupported(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("fcntl.flock", unsupported)
    with pytest.raises(UsageError) as raised, locked(tmp_path / "lock"):
        pass
    assert str(tmp_path) in raised.value.message


@pytest.mark.parametrize("has_links", [True, False])
def test_link_or_copy_replaces_the_target_and_keeps_the_mode(tmp_path, monkeypatch, has_links):
    source = tmp_path / "source"
    source.write_bytes(b"new")
    source.chmod(0o600)
    target = tmp_path / "target"
    target.write_bytes(b"old")
    if not has_links:
        monkeypatch.setattr("os.link", Mock(side_effect=PermissionError))
    link_or_copy(source, target)
    assert target.read_bytes() == b"new"
    assert target.stat().st_mode & 0o777 == 0o600
    assert target.samefile(source) == has_links
