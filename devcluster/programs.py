"""Installs the Kubernetes programs and helm from conda-forge, once, into a cache outside the repository."""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from datavector.errors import DataVectorError
from datavector.utils.fs import locked

KUBERNETES_VERSION = os.environ.get("KUBERNETES_VERSION", "1.34.3")
PACKAGES = (
    f"kubernetes-server={KUBERNETES_VERSION}",
    f"kubernetes-node={KUBERNETES_VERSION}",
    f"kubernetes-client={KUBERNETES_VERSION}",
    "etcd=3.4.16",
    "coredns=1.8.4",
    "kubernetes-helm=3.19.0",
    "minio-server=2025.01.20.14.49.07",
)
CONDA_FORGE = ("--override-channels", "--channel=conda-forge")


class NoCluster(DataVectorError):
    """The chosen cluster cannot run here."""


def install(packages: tuple[str, ...] = PACKAGES) -> Path:
    """Install the programs, unless they are cached.

    Returns:
        The folder with all of them.

    Raises:
        NoCluster: CLUSTER=here is not set, micromamba is missing, or the installation failed.
    """
    if os.environ.get("CLUSTER") != "here":
        raise NoCluster("Kubernetes and Helm are not installed", remedy="add CLUSTER=here to install them")
    if not shutil.which("micromamba"):
        raise NoCluster("Kubernetes comes from conda-forge, and there is no micromamba here", remedy="install it")
    folder = cache() / hashlib.sha256(repr(packages).encode()).hexdigest()
    with locked(folder.with_suffix(".lock")):
        if not folder.exists():
            print(f"installing {', '.join(packages)}, once", file=sys.stderr)
            with tempfile.TemporaryDirectory(dir=cache(), prefix="installing-") as unfinished:
                create = ["micromamba", "create", "--yes", "--quiet", f"--prefix={unfinished}/made"]
                result = subprocess.run([*create, *CONDA_FORGE, *packages], capture_output=True, text=True, check=False)
                if result.returncode:
                    last_line = (result.stderr.strip() or f"exit code {result.returncode}").splitlines()[-1]
                    raise NoCluster(
                        f"Kubernetes could not be installed: {last_line}", remedy="correct that, and try again"
                    )
                Path(unfinished, "made").rename(folder)
    return folder / "bin"


def install_helm() -> Path:
    """Return the helm of HELM_VERSION, or else the one in `PACKAGES`."""
    version = os.environ.get("HELM_VERSION")
    return install((f"kubernetes-helm={version}",) if version else PACKAGES) / "helm"


def find_helm() -> Path:
    """Return the helm on PATH, unless there is none or HELM_VERSION asks for one from conda-forge."""
    on_path = shutil.which("helm")
    return Path(on_path) if on_path and not os.environ.get("HELM_VERSION") else install_helm()


def link_programs(folder: Path, *, kubectl: str | Path, helm: str | Path) -> None:
    """Link `kubectl`, `helm` and this environment's `datavector` into a folder, to be put on PATH."""
    folder.mkdir(exist_ok=True)
    for name, program in {"kubectl": kubectl, "helm": helm, "datavector": Path(sys.prefix, "bin/datavector")}.items():
        path = shutil.which(program)
        assert path, f"there is no {program}"
        (folder / name).symlink_to(Path(path).absolute())


def cache() -> Path:
    """Return the cache folder, which persists between runs."""
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "datavector" / "cluster"
    folder.mkdir(parents=True, exist_ok=True)
    return folder
