"""Builds container images from this repository's Dockerfiles: with Docker for kind, or with buildah.

buildah's images are for the local node. To avoid copying 5 GB into them, a build mounts the package cache that .venv
was installed from, and links to it. The node mounts that cache into every container at the same path.
"""

import hashlib
import os
import shutil
import sys
import sysconfig
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from devcluster import ROOT
from devcluster.local.node import CTR
from devcluster.programs import CONDA_FORGE
from devcluster.setup_commands import progress, run, succeeds

PYTHON = f"python={sysconfig.get_python_version()}"  # conda-forge's, because Debian's is older
PACKAGES = "ca-certificates,coreutils,dash,findutils,grep,libstdc++6,mawk,sed,tar"
CA_BUNDLE = "etc/ssl/certs/ca-certificates.crt"  # the S3 client needs one even for plain HTTP
BASE = f"localhost/python:{hashlib.sha256(f'{PYTHON},{PACKAGES},{CA_BUNDLE}'.encode()).hexdigest()[:12]}"

HOST_MOUNT = Path("/lent")  # in builds and containers
BYTECODE = f"PYTHONPYCACHEPREFIX={HOST_MOUNT}/bytecode"  # .venv's bytecode, plus what containers compile
_INSTALLER = f"""
export UV_PROGRAM={HOST_MOUNT}/uv UV_CACHE_DIR={HOST_MOUNT}/packages UV_LINK_MODE=symlink UV_COMPILE_BYTECODE=0
"""

# This machine's package client settings, which are mounted into the build and never copied into an image.
_CLIENT_SETTINGS = ("/etc/ssl/certs", "/usr/local/share/ca-certificates", "/etc/pip.conf")
_INDEXES = {"PACKAGE_INDEX": ("UV_DEFAULT_INDEX", "PIP_INDEX_URL"), "TORCH_INDEX": ("TORCH_INDEX",)}


@dataclass(frozen=True)
class Image:
    """An image, defined by a Dockerfile and a build stage."""

    name: str
    dockerfile: str
    target: str

    @property
    def tag(self) -> str:
        return f"localhost/{self.name}:0.24.0"


AGGREGATOR = Image("datavector-aggregator", "Dockerfile.aggregator", "aggregator")
AGENT = Image("datavector-agent", "Dockerfile.agent", "agent")
IMAGES = (AGGREGATOR, AGENT)


def build_with_docker() -> None:
    """Build the images. On a terminal, BuildKit shows its own progress."""
    # An attestation has a time, and so would give an unchanged image a new ID.
    environment = {**_package_indexes(), "DOCKER_BUILDKIT": "1", "BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
    is_terminal = sys.stdout.isatty()
    for image in IMAGES:
        with nullcontext() if is_terminal else progress(f"building {image.name}"):
            run("docker", "build", "--load", *_arguments(image), environment=environment, capture=not is_terminal)


def build_for_node(folder: Path) -> list[Path]:
    """Build the images with buildah in parallel, and return their archives in `folder`."""
    mounted = folder / "lent"
    mounted.mkdir()
    (mounted / "environment").write_text(_INSTALLER, encoding="utf-8")
    shutil.copy(Path(sys.prefix) / "bin" / "uv", mounted)
    volumes = {mounted: HOST_MOUNT, _packages(): HOST_MOUNT / "packages"}
    volumes |= {path: path for path in map(Path, _CLIENT_SETTINGS) if path.exists()}
    volume_flags = [f"--volume={path}:{inside}" for path, inside in volumes.items()]
    indexes = _package_indexes()

    def build(image: Image) -> Path:
        archive = folder / f"{image.name}.tar"
        options = ["--isolation=chroot", "--network=host", "--layers=false"]
        run("buildah", "build", *options, *volume_flags, *_arguments(image, BASE), environment=indexes)
        run("buildah", "push", "--quiet", image.tag, f"docker-archive:{archive}:{image.tag}")
        run("buildah", "rmi", image.tag)
        return archive

    _make_base()
    with ThreadPoolExecutor(len(IMAGES)) as pool:
        return list(pool.map(build, IMAGES))


def load_into_node(archives: list[Path]) -> None:
    """Import buildah's image archives into the local node."""
    for archive in archives:
        run(*CTR, "images", "import", str(archive))


def container_mounts(folder: Path) -> list[dict[str, Any]]:
    """Return the mounts of the package cache that images link to, and of a world-writable bytecode folder.

    Args:
        folder: The bytecode folder to create. It is filled from .venv, which has the same modules.
    """
    packages = Path(sysconfig.get_path("purelib"))
    inside = folder / "opt" / "venv" / "lib" / packages.parent.name / packages.name
    with suppress(OSError):  # on another file system: containers compile what they import
        for file in packages.rglob("__pycache__/*.pyc"):
            target = inside / file.parent.parent.relative_to(packages) / file.name
            target.parent.mkdir(parents=True, exist_ok=True)
            target.hardlink_to(file)
    for directory in (folder, *folder.rglob("*/")):
        directory.chmod(0o1777)
    return [
        {"type": "bind", "source": str(path), "destination": str(HOST_MOUNT / name), "options": ["rbind", mode]}
        for path, name, mode in ((_packages(), "packages", "ro"), (folder, "bytecode", "rw"))
    ]


# --- Builders


def _packages() -> Path:
    """Return uv's cache, which has the packages that .venv was installed from."""
    folder = Path(os.environ.get("UV_CACHE_DIR") or ROOT / ".cache").resolve()
    folder.mkdir(exist_ok=True)
    return folder


def _package_indexes() -> dict[str, str]:
    """Return this machine's mirrors by build argument. A URL may hold a password, so no command line shows it."""
    indexes = {}
    for name, variables in _INDEXES.items():
        if value := next((os.environ[variable] for variable in variables if os.environ.get(variable)), ""):
            indexes[name] = value
    return indexes


def _arguments(image: Image, default_base: str = "") -> list[str]:
    """Return a build's arguments. TORCH_BACKEND is the Makefile's, with which .venv was installed too."""
    arguments = ["--file", str(ROOT / image.dockerfile), "--target", image.target, "--tag", image.tag]
    arguments += [f"--build-arg={name}" for name in _package_indexes()]  # with the environment's value
    if base := os.environ.get("BASE_IMAGE") or default_base:
        arguments.append(f"--build-arg=PYTHON={base}")
    return [*arguments, f"--build-arg=TORCH_BACKEND={os.environ.get('TORCH_BACKEND', 'auto')}", str(ROOT)]


def _make_base() -> None:
    """Build the base image once per machine: Debian's packages without their install scripts, and Python."""
    if succeeds("buildah", "inspect", "--type=image", BASE):
        return
    with _mounted() as (container, root):
        run("mmdebstrap", "--variant=extract", f"--include={PACKAGES}", "bookworm", root)
        prefix = [f"--prefix={root}/usr/local", "--relocate-prefix=/usr/local", "--always-copy"]
        run("micromamba", "create", "--yes", "--quiet", *prefix, *CONDA_FORGE, PYTHON)
        (Path(root) / "usr/bin/awk").symlink_to("mawk")
        certificates = sorted(Path(root).glob("usr/share/ca-certificates/mozilla/*.crt"))
        (Path(root) / CA_BUNDLE).write_bytes(b"".join(path.read_bytes() for path in certificates))
        run("buildah", "config", "--env", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", container)
        run("buildah", "commit", "--quiet", container, BASE)


@contextmanager
def _mounted() -> Iterator[tuple[str, str]]:
    """Create an empty container, and yield its name and its mounted root."""
    container = run("buildah", "from", "scratch").strip()
    try:
        yield container, run("buildah", "mount", container).strip()
    finally:
        run("buildah", "rm", container)
