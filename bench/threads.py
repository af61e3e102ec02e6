"""Training steps per second with torch's default thread settings, and with DataVector's.

Each is measured alone and beside a second training. Run it in a container with a CPU quota to see the quota's effect.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time

THREAD_VARIABLES = ("OMP_NUM_THREADS", "GOMP_SPINCOUNT")  # importing `datavector` sets them
MEASURED_SECONDS = 15
WARM_UP_STEPS = 3


def main() -> None:
    print(f"{'steps per second':<22}{'alone':>8}{'beside another':>16}")
    for name, unset_variables in {"torch's defaults": THREAD_VARIABLES, "DataVector": ()}.items():
        alone = measure(unset_variables, processes=1)[0]
        contended = measure(unset_variables, processes=2)[0]
        print(f"{name:<22}{alone:8.2f}{contended:16.2f}", flush=True)


def measure(unset_variables: tuple[str, ...], *, processes: int) -> list[float]:
    """Return the steps per second of each of several processes that train at the same time.

    Args:
        unset_variables: environment variables to remove after `datavector` has set them.
    """
    program = f"""
import os, datavector
for name in {unset_variables}: del os.environ[name]
from bench.threads import train
print(train())
"""
    command = [sys.executable, "-c", program]
    environment = {name: value for name, value in os.environ.items() if name not in THREAD_VARIABLES}
    running = [subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) for _ in range(processes)]
    return [float(process.communicate()[0]) for process in running]


def train() -> float:
    """Fine-tune EfficientNet-Lite0 on batches of 16 images of 128 px, and return the steps per second."""
    import torch
    from efficientnet_lite_pytorch import EfficientNet

    network = EfficientNet.from_name("efficientnet-lite0", num_classes=5, image_size=128).train()
    optimiser = torch.optim.AdamW(network.parameters(), lr=1e-4)
    images = torch.rand(16, 3, 128, 128)
    labels = torch.arange(16) % 5

    def step() -> None:
        optimiser.zero_grad()
        torch.nn.functional.cross_entropy(network(images), labels).backward()
        optimiser.step()

    for _ in range(WARM_UP_STEPS):
        step()
    steps = 0
    started = time.monotonic()
    while time.monotonic() - started < MEASURED_SECONDS:
        step()
        steps += 1
    return steps / (time.monotonic() - started)


if __name__ == "__main__":
    main()
