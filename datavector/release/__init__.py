"""Releases: an ONNX model that takes raw images, with its provenance, evaluation and signature.

`write` exports merged weights as a release, `verify` checks it and `datavector.inference` runs it. None of them needs
torch: `datavector.base_creation` converts a base model to ONNX, once.

A release is one folder, with the layout of an entry of a Triton model repository. The constants below name its files.
"""

TRITON_CONFIG_FILE = "config.pbtxt"  # for Triton: onnxruntime backend
LABELS_FILE = "labels.txt"  # one label a line, in the order of the outputs
MODEL_FILE = "1/model.onnx"  # images in, logits and probabilities out
CARD_FILE = "MODEL_CARD.md"
CARD_ITEMS_FILE = "model_card.json"  # the card's items of the reporting guideline TRIPOD+AI, as JSON
REPORT_FILE = "report.html"  # performance, limitations and provenance
DESCRIPTION_FILE = "release.json"  # see `datavector.release.schema`
PROBES_FILE = "probes.npz"  # synthetic images, with the model's logits at export time
CHECKSUMS_FILE = "SHA256SUMS"  # covers every other file except the signature
CURRENT_LINK = "current"  # the symlink to the newest release, maintained by `datavector release fetch --watch`
# Beside that symlink. It records when the aggregator last confirmed which releases are still valid.
CONFIRMATION_FILE = ".datavector-watch"
DEFAULT_MAX_STALE_DAYS = 7  # once that confirmation is older, serving stops
SIGNATURE_FILE = "model.sig"  # covers every other file; only if the aggregator signs its releases

IMAGES = "images"  # the graph's input: decoded images of any size
PIXELS = "pixels"  # a tensor inside the graph, behind its resizing: float32 from 0 to 255, (batch, 3, size, size)

# The names of the extra outputs of a case-level model, which gives one prediction for a set of images (a case): each
# image's own probabilities, and its pooling weight for each class. Clients rely on these names.
IMAGE_PROBABILITIES = "picture_probabilities"
IMAGE_WEIGHTS = "shares"


FINDING_THRESHOLD = 0.5  # a multi-label model reports a label (a finding) at or above this probability

# The output with the out-of-distribution (OOD) score: 1 or more is OOD. Clients rely on this name.
OOD_SCORE = "unfamiliar"
