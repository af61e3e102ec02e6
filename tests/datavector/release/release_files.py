"""The files that every release has."""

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
