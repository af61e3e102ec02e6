from tests.datavector.merge.conftest import base  # noqa: F401
