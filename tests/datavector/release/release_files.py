"""The files that every release has."""

from __future__ import annotations

FILES = (
    "1/model.onnx",
    "MODEL_CARD.md",
    "SHA256SUMS",
    "config.pbtxt",
    "labels.txt",
    "model_card.json",
    "probes.npz",
    "release.json",
    "report.html",
)
