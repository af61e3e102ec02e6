"""Installation of the Kubernetes programs: preconditions, errors and caching."""

from pathlib import Path

import pytest

from devcluster.programs import NoCluster, find_helm, install


@pytest.fixture
def bin_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty folder that is the whole PATH, and an empty cache."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("CLUSTER", "here")
    (tmp_path / "bin").mkdir()
    return tmp_path / "bin"


def write_micromamba(folder: Path, script: str) -> None:
    (folder / "micromamba").write_text(f"#!/bin/sh\n{script}\n")
    (folder / "micromamba").chmod(0o755)


def test_install_requires_cluster_here_variable(bin_folder: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("CLUSTER")
    with pytest.raises(NoCluster, match="CLUSTER=here"):
        install()


def test_install_requires_micromamba(bin_folder: Path):
    with pytest.raises(NoCluster, match="there is no micromamba here"):
        install()


def test_failed_install_reports_last_error_line_and_leaves_no_files(bin_folder: Path, tmp_path: Path):
    write_micromamba(bin_folder, "echo first >&2; echo disk full >&2; exit 1")
    with pytest.raises(NoCluster, match="could not be installed: disk full"):
        install()
    assert [path.suffix for path in (tmp_path / "cache").rglob("*") if path.is_file()] == [".lock"]


def test_second_install_reuses_cached_programs(bin_folder: Path):
    write_micromamba(bin_folder, 'for each; do case $each in --prefix=*) /bin/mkdir "${each#--prefix=}";; esac; done')
    folder = install()
    write_micromamba(bin_folder, "exit 1")
    assert install() == folder


def test_helm_version_overrides_the_helm_on_path(bin_folder: Path, monkeypatch: pytest.MonkeyPatch):
    (bin_folder / "helm").touch(mode=0o755)
    write_micromamba(bin_folder, 'echo "$@" >&2; exit 1')
    monkeypatch.delenv("HELM_VERSION", raising=False)
    assert find_helm() == bin_folder / "helm"
    monkeypatch.setenv("HELM_VERSION", "4.2")
    with pytest.raises(NoCluster, match=r"conda-forge kubernetes-helm=4\.2;"):
        find_helm()
