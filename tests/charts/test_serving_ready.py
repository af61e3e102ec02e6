"""The readiness probe of the serving Pods, as the chart renders it, against a real server."""

import subprocess
import sys
from pathlib import Path

from aggregator.store.files import Store
from devcluster.ports import free_port
from tests.charts.rendering import find, render
from tests.integration.processes import Process


def test_readiness_probe_passes_without_releases_and_fails_on_unloadable_release(helm: Path, tmp_path: Path):
    serving = find(
        render(helm, "aggregator", {"serving": {"enabled": True, "open": True}}), "Deployment", "north-serving"
    )
    (container,) = serving["spec"]["template"]["spec"]["containers"]
    _, *script, _, _ = container["readinessProbe"]["exec"]["command"]
    store = Store(tmp_path / "store")
    address = f"127.0.0.1:{free_port()}"
    releases = store.root / "releases"

    def is_ready() -> bool:
        return (
            subprocess.run([sys.executable, *script, releases, f"http://{address}"], capture_output=True).returncode
            == 0
        )

    assert not is_ready()
    server = Process(["serve", store.root, f"--listen={address}", "--unsigned"], tmp_path / "serve.log")
    try:
        server.wait_for(address)
        assert is_ready()
        (releases / "brain-0123456789").mkdir()
        (releases / "brain").symlink_to("brain-0123456789")
        assert not is_ready()
    finally:
        server.clear()
