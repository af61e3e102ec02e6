from contextlib import ExitStack

import pytest

from devcluster.ports import free_port
from tests.integration.two_years import TwoYears


@pytest.mark.timeout(3600)
def test_standalone_consortium_lives_through_two_years(tmp_path):
    port = free_port()
    aggregators = []

    def restart_aggregator(policy):
        if aggregators:
            assert aggregators.pop().process.terminate() == 0
        aggregators.append(story.consortium.aggregator(policy, port=port))

    with ExitStack() as running:
        story = TwoYears(tmp_path, running)
        story.address = f"127.0.0.1:{port}"
        story.store = tmp_path / "aggregator/store"
        story.use_base = restart_aggregator
        story.load_certificate = lambda: None  # it watches the files
        story.begin()
        assert "expire soon: south" in story.consortium.start("status", "--store", story.store, log="status").succeed()
        story.join_late()
        story.keep_growing()
        story.live_on()
