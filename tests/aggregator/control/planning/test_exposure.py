"""A policy whose merge method reveals single hospitals keeps working, with a warning."""

import logging
from collections.abc import Callable
from typing import Any

import pytest

from aggregator.control.reconciler import Reconciler
from datavector.artifacts.base_model import BaseModelFolder
from tests.peers.serving import InProcessJobRunner, Serving, policy_for_base


@pytest.mark.parametrize(
    ("method", "trigger", "is_exposing"),
    [
        ("krum", {}, True),
        ("krum", {"minHospitals": 1}, True),
        ("median", {"minHospitals": 3, "together": 3}, True),
        ("mean", {}, False),
    ],
)
def test_merge_method_that_exposes_hospitals_logs_one_warning(
    start_receiver: Callable[..., Serving],
    small_base: BaseModelFolder,
    caplog,
    method: str,
    trigger: Any,
    is_exposing: bool,
):
    serving = start_receiver(small_base)
    serving.registry.set_policies([policy_for_base(small_base, method={"name": method}, trigger=trigger)])
    reconciler = Reconciler(serving.store, serving.registry, InProcessJobRunner(serving.store.root))
    reconciler.reconcile()
    reconciler.reconcile()
    (policy,) = serving.registry.policies()
    ready = policy.condition("Ready")
    logged = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert (ready.status, method in ready.message) == ("True", is_exposing)
    assert logged == [f"{policy.name}: {ready.message.removeprefix('warning: ')}"] * is_exposing
