"""CPU, memory and disk of the Kubernetes Job that merges hospitals' weight deltas into a model.

The MergePolicy may set requests and limits. The default memory grows with the size of the base model.
"""

import math

from aggregator.cluster.api_client import parse_quantity
from aggregator.resources.policy import Resources

MIB = 2**20
# A Job's peak memory was 760 MiB with 84 MiB of weights (DINOv2-small), and 2,090 MiB with 327 MiB (ViT-B).
MEMORY_PER_WEIGHT_BYTE = 7
MEMORY_STEP_MIB = 256  # the default request is rounded up to a multiple of this
MIN_MEMORY_REQUEST_MIB = 1024
MIN_MEMORY_LIMIT_MIB = 4096


def job_resources(configured: Resources | None, weight_bytes: int) -> Resources:
    """Fill in the requests and limits that a policy leaves unset. A default never conflicts with a configured value.

    Args:
        configured: the policy's `job.resources`.
        weight_bytes: size of the base model's weights; 0 if unknown.
    """
    if configured is None:
        configured = Resources()

    steps = math.ceil(MEMORY_PER_WEIGHT_BYTE * weight_bytes / MIB / MEMORY_STEP_MIB)
    memory_mib = max(MIN_MEMORY_REQUEST_MIB, steps * MEMORY_STEP_MIB)
    requests = {"cpu": "500m", "memory": _as_quantity(memory_mib), "ephemeral-storage": "256Mi"}
    for name in requests.keys() & configured.limits.keys():
        requests[name] = min(requests[name], configured.limits[name], key=parse_quantity)
    requests |= configured.requests

    requested_mib = math.ceil(parse_quantity(requests["memory"]) / MIB)
    limit_mib = max(MIN_MEMORY_LIMIT_MIB, 2 * memory_mib, 2 * requested_mib)
    return Resources(requests=requests, limits={"memory": _as_quantity(limit_mib)} | configured.limits)


def _as_quantity(mib: int) -> str:
    return f"{mib}Mi" if mib % 1024 else f"{mib // 1024}Gi"
