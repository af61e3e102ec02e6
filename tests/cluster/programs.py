"""The programs of Kubernetes, and helm, from conda-forge: installed once, into a cache outside the tree."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from datavector.utils.fs import locked

PACKAGES = (
    "kubernetes-server=1.34.3",
    "kubernetes-node=1.34.3",
    "kubernetes-client=1.34.3",
    "etcd=3.4.16",
    "coredns=1.8.4",
    "kubernetes-helm=3.19.0",
    "minio-server=2025.01.20.14.49.07",
)


class NoCluster(Exception):
    """There can be no cluster here; the message is one sentence that says why."""


def install() -> Path:
    """Installs the programs, or finds them installed.

    Returns:
        The folder with all of them.

    Raises:
        NoCluster: nobody asked for it, micromamba is missing, or it failed.
    """
    if os.environ.get("CLUSTER") != "here":
        raise NoCluster("Kubernetes is installed where that is asked for: CLUSTER=here.")
    if not shutil.which("micromamba"):
        raise NoCluster("Kubernetes comes from conda-forge, and there is no micromamba here.")
    folder = cache() / hashlib.sha256(repr(PACKAGES).encode()).hexdigest()
    with locked(folder.with_suffix(".lock")):
        if not folder.exists():
            print("installing Kubernetes, once", file=sys.stderr)
            with tempfile.TemporaryDirectory(dir=cache(), prefix="installing-") as unfinished:
                create = ["micromamba", "create", "--yes", "--quiet", f"--prefix={unfinished}/made"]
                channel = ["--override-channels", "--channel=conda-forge"]
                answer = subprocess.run([*create, *channel, *PACKAGES], capture_output=True, text=True)
                if answer.returncode:
                    last = (answer.stderr.strip() or f"exit code {answer.returncode}").splitlines()[-1]
                    raise NoCluster(f"Kubernetes could not be installed: {last}")
                Path(unfinished, "made").rename(folder)
    return folder / "bin"


def find_helm() -> Path:
    """The helm of this machine, else the installed one."""
    found = shutil.which("helm")
    return Path(found) if found else install() / "helm"


def cache() -> Path:
    """Where everything is kept from run to run."""
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "datavector" / "cluster"
    folder.mkdir(parents=True, exist_ok=True)
    return folder
