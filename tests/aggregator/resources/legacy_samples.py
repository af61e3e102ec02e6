"""Resources as earlier releases wrote them."""

from __future__ import annotations

OLDER_POLICY = """
apiVersion: datavector.dev/v1alpha1
kind: MergePolicy
metadata: {name: brain}
spec:
  baseModelRef: efficientnet_lite0
  method: {name: auto, candidates: [{name: sum}, {name: ties, parameters: {scale: 2}}]}
  calibration: {mode: visit, quorum: 2}
  evaluation: {allowWorse: true}
  head: {mode: merged}
  export: {opset: 19}
  job: {parallelism: 4}
"""
