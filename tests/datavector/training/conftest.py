import pytest

from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import DecodedImages
from tests.datavector.training.samples import colour_base, noisy_colours


@pytest.fixture(scope="session")
def base(tmp_path_factory: pytest.TempPathFactory) -> BaseModelFolder:
    return colour_base(tmp_path_factory.mktemp("base"))


@pytest.fixture(scope="session")
def train_set() -> DecodedImages:
    return noisy_colours(26, 1)


@pytest.fixture(scope="session")
def val_set() -> DecodedImages:
    return noisy_colours(9, 2)
