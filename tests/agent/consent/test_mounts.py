"""Real bind mounts, as a container runtime makes them, whose sources the host replaces."""

import subprocess

import pytest

from agent.consent.errors import StaleMount
from agent.consent.mounts import require_current_mounts, warn_of_network_mount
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


@pytest.fixture
def mount_share(tmp_path, monkeypatch):
    """Write the line that Linux 6.1 has for a bind mount from NFS 4.2, which needs a server in the kernel."""
    monkeypatch.setattr("agent.consent.mounts._first_sources", {})
    monkeypatch.setattr("agent.consent.mounts.MOUNTINFO", tmp_path / "mountinfo")

    def mount(name, file_system="nfs4"):
        line = f"26 22 0:24 / {tmp_path.resolve()} rw,relatime shared:1 - {file_system} nas:/a/{name} rw,vers=4.2"
        (tmp_path / "mountinfo").write_text(line)

    return mount


@pytest.mark.parametrize("names", [("images", "images", "images.old"), (".nfs000000000000000f00000001",)])
def test_replaced_source_is_noticed_on_nfs(tmp_path, mount_share, names):
    for name in names[:-1]:
        mount_share(name)
        require_current_mounts(Data(path=tmp_path))
    mount_share(names[-1])
    with pytest.raises(StaleMount):
        require_current_mounts(Data(path=tmp_path))


@pytest.mark.parametrize(
    ("path", "file_system", "warns"),
    [("", "nfs4", True), (MANIFEST, "cifs", True), ("images", "nfs4", False), ("", "ext4", False)],
)
def test_export_that_is_itself_a_network_mount_gets_a_warning(tmp_path, mount_share, caplog, path, file_system, warns):
    (tmp_path / MANIFEST).touch()
    mount_share("export", file_system)
    warn_of_network_mount(Data(path=tmp_path / path))
    assert ("network mount" in caplog.text) == warns
