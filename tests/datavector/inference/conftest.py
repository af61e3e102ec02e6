from tests.datavector.release.conftest import base as base
from tests.datavector.release.conftest import release_copy as release_copy
from tests.datavector.release.conftest import weights as weights
