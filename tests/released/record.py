"""Record releases: `make record RECORD="1ce9ec3 1ce9ec3-cases"`. It runs under pytest, for its fork server."""

import os
from contextlib import ExitStack

import pytest

from tests.released.conftest import check_out
from tests.released.deployment import Deployment
from tests.released.recording import SIMULATION, add_evaluator, add_personalised_model, pack, populate


@pytest.mark.parametrize("name", os.environ["RECORD"].split())
def test_record(name, tmp_path, tmp_path_factory):
    commit, _, variant = name.partition("-")
    with ExitStack() as running:
        checkout = check_out(commit, tmp_path_factory.mktemp("code"))
        deployment = Deployment(tmp_path, tmp_path, running)
        populate(checkout, deployment, variant)
        add_evaluator(checkout, deployment)
        add_personalised_model(checkout, deployment)
        deployment.start(checkout, *SIMULATION, "--rows", "merged", log="simulate").succeed()
    pack(tmp_path, name)
