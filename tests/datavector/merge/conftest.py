import pytest

from datavector.artifacts.base_model import BaseModelFolder
from datavector.merge import MergeInput
from tests.datavector.merge.helpers import base_with_noise, small_base, small_input


@pytest.fixture(scope="session")
def base(tmp_path_factory: pytest.TempPathFactory) -> BaseModelFolder:
    return small_base(tmp_path_factory.mktemp("base"))


@pytest.fixture(scope="session")
def inputs(base: BaseModelFolder, tmp_path_factory: pytest.TempPathFactory) -> list[MergeInput]:
    """Vectors of five hospitals."""
    folder = tmp_path_factory.mktemp("vectors")
    return [small_input(folder, base, seed) for seed in range(5)]


@pytest.fixture(scope="session")
def noisy_base(tmp_path_factory: pytest.TempPathFactory) -> BaseModelFolder:
    return base_with_noise(tmp_path_factory.mktemp("noisy"))
