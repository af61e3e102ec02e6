"""Real bind mounts, as a container runtime makes them, whose sources the host replaces."""

import subprocess

import pytest

from agent.consent.errors import StaleMount
from agent.consent.mounts import require_current_mounts
from agent.settings import Data

MANIFEST = "manifest.csv"
REPLACE_MANIFEST = f"touch new; mv new export/{MANIFEST}"


@pytest.mark.parametrize(
    ("source", "target", "change", "is_stale"),
    [
        ("export", "my data", "mv export old; mkdir export", True),
        ("export", "my data", "rm -r export; mkdir export", True),
        ("export", "my data/nevus", "mv export old", True),
        (f"export/{MANIFEST}", f"my data/{MANIFEST}", f"ln export/{MANIFEST} backup; {REPLACE_MANIFEST}", True),
        (f"export/{MANIFEST}", f"my data/{MANIFEST}", f"echo row >> export/{MANIFEST}", False),
        ("export", "my data", REPLACE_MANIFEST, False),
        ("export", "config", "mv export old", False),
    ],
)
def test_replaced_source_of_a_data_mount_is_noticed(tmp_path, monkeypatch, request, source, target, change, is_stale):
    monkeypatch.setattr("agent.consent.mounts._first_sources", {})
    for folder in ("export", "config", "my data", "my data/nevus"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / MANIFEST).touch()
    if subprocess.run(["mount", "--bind", source, target], cwd=tmp_path, capture_output=True).returncode:
        pytest.skip("only root on Linux can make a bind mount")
    request.addfinalizer(lambda: subprocess.run(["umount", "-l", tmp_path / target], check=True))
    data = Data(path=tmp_path / "my data" / MANIFEST)
    require_current_mounts(data)
    subprocess.run(change, shell=True, cwd=tmp_path, check=True)
    if is_stale:
        with pytest.raises(StaleMount, match=target):
            require_current_mounts(data)
    else:
        require_current_mounts(data)
