from tests.datavector.training.conftest import base as base
