"""The extra `gpu` installs the libraries that ONNX Runtime's CUDA provider needs. No GPU is required."""

import re
import subprocess
import tomllib
from collections.abc import Iterable
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from datavector.release.graph.onnx_session import CUDNN

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
DRIVER = "libcuda.so.1"


def applicable(requirements: Iterable[str], extras: Iterable[str] = ()) -> list[Requirement]:
    """Return the requirements that apply on this platform, with these extras of their package."""
    environments = [{"extra": extra} for extra in ("", *extras)]
    return [
        requirement
        for requirement in map(Requirement, requirements)
        if requirement.marker is None or any(map(requirement.marker.evaluate, environments))
    ]


def installed_libraries(requirements: Iterable[Requirement]) -> dict[str, Path]:
    """Return the shared libraries of these packages and their dependencies, by file name."""
    libraries = {}
    for requirement in requirements:
        package = distribution(requirement.name)
        assert requirement.specifier.contains(package.version), f"{package.version} does not satisfy {requirement}"
        libraries |= {file.name: Path(file.locate()) for file in package.files or () if ".so" in file.suffixes}
        libraries |= installed_libraries(applicable(package.requires or (), requirement.extras))
    return libraries


def missing_cuda_libraries(libraries: dict[str, Path]) -> set[str]:
    """Return NVIDIA's libraries that the CUDA provider needs, and that are neither among these nor the driver's."""
    provider = libraries["libonnxruntime_providers_cuda.so"]
    linked = subprocess.run(["ldd", provider], capture_output=True, text=True, check=True).stdout
    needed = {CUDNN, *re.findall(r"^\s*(lib(?:cu|nv)\S+) =>", linked, re.MULTILINE)}  # cuDNN is loaded at run time
    return needed - libraries.keys() - {DRIVER}


@pytest.fixture
def gpu_extra() -> list[Requirement]:
    requirements = applicable(PROJECT["optional-dependencies"]["gpu"])
    if not requirements:
        pytest.skip("the extra is for Linux on x86-64")
    return requirements


def test_cuda_provider_lacks_no_library_with_the_extra(gpu_extra: list[Requirement]):
    (onnx_runtime,) = gpu_extra
    if not onnx_runtime.specifier.contains(distribution(onnx_runtime.name).version):
        pytest.skip("ONNX Runtime is older than the extra allows")
    try:
        distribution("nvidia-cudnn-cu13")
    except PackageNotFoundError:
        pytest.skip("needs the extra gpu or torch's usual build, which brings the same packages")
    assert missing_cuda_libraries(installed_libraries(gpu_extra)) == set()


@pytest.mark.usefixtures("gpu_extra")
def test_cuda_provider_lacks_libraries_without_the_extra():
    libraries = installed_libraries(applicable(PROJECT["dependencies"]))
    assert missing_cuda_libraries(libraries) >= {CUDNN, "libcurand.so.10"}


def test_lock_pins_the_cuda_versions_that_the_provider_requires(gpu_extra: list[Requirement]):
    """torch decides NVIDIA's pins, and images install the extra at those."""
    pins = dict(re.findall(r"^([\w-]+)==(\S+)", (ROOT / "images/requirements.txt").read_text(), re.MULTILINE))
    (onnx_runtime,) = gpu_extra
    package = distribution(onnx_runtime.name)
    if package.version != pins[onnx_runtime.name]:
        pytest.skip("needs the locked version of ONNX Runtime")
    requirements = applicable(package.requires or (), onnx_runtime.extras)
    cuda_requirements = [requirement for requirement in requirements if requirement.name.startswith("nvidia-")]
    assert cuda_requirements
    for requirement in cuda_requirements:
        assert requirement.specifier.contains(pins[requirement.name])
