"""Releases: an ONNX model that takes raw images, with its provenance, evaluation and signature.

`write` creates a release, `verify` checks it and `predict` runs it. `export` converts a base model to ONNX, once, and
is the only module that needs torch.

A release is one folder, which is both a Triton model repository entry and the content of an OCI modelcar. The constants
below name its files.
"""

TRITON_CONFIG_FILE = "config.pbtxt"  # for Triton: onnxruntime backend
LABELS_FILE = "labels.txt"  # one label a line, in the order of the outputs
MODEL_FILE = "1/model.onnx"  # images in, logits and probabilities out
CARD_FILE = "MODEL_CARD.md"
CARD_ITEMS_FILE = "model_card.json"  # the card's TRIPOD+AI items, machine-readable
REPORT_FILE = "report.html"  # performance, limitations and provenance
DESCRIPTION_FILE = "release.json"  # see `datavector.release.schema`
PROBES_FILE = "probes.npz"  # synthetic images, with the model's logits at export time
CHECKSUMS_FILE = "SHA256SUMS"  # covers every other file except the signature
CURRENT_LINK = "current"  # the symlink to the newest release, maintained by `datavector release fetch --watch`
CONFIRMATION_FILE = (
    ".datavector-watch"  # beside that symlink: when the aggregator last confirmed which releases are valid
)
SIGNATURE_FILE = "model.sig"  # covers every other file; only if the aggregator signs its releases

# The extra outputs of a case-level model: each image's probabilities, and its weight in each probability of the case.
IMAGE_PROBABILITIES = "picture_probabilities"
IMAGE_WEIGHTS = "shares"

FINDING_THRESHOLD = 0.5  # a multi-label model reports a finding at or above this probability

# The graph tensor with the out-of-distribution score: 1 or more is OOD. The file does not declare it as an output,
# because older clients reject a third one. Appending the bytes below to the file declares it: an ONNX file is a
# protobuf message, and concatenated messages are merged.
OOD_SCORE = "unfamiliar"
OOD_OUTPUT_DECLARATION = b":#b!\n\nunfamiliar\x12\x13\n\x11\x08\x01\x12\r\n\x07\x12\x05batch\n\x02\x08\x01"
