"""Classify the folder `study` with the exported case-level model `model.onnx`. Needs the extra `medical-formats`."""

import json
import sys
from pathlib import Path

import onnxruntime
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.release.case import read_case

session = onnxruntime.InferenceSession("model.onnx", providers=["CPUExecutionProvider"])
metadata = session.get_modelmeta().custom_metadata_map
labels = json.loads(metadata["labels"])
case = read_case([Path("study")], Input.parse(json.loads(metadata["input"])), int(metadata["images_per_case"]))
print(*case.left_out, sep="\n", file=sys.stderr)
outputs = ["probabilities", "image_weights", "ood_score"]
probabilities, weights, ood_score = session.run(outputs, {"images": case.images})
if not ood_score.max() < 1:  # stricter than `predict`, which tolerates a few that do not affect the decision
    raise SystemExit("out of distribution: no decision")
best = probabilities[0].argmax()
decisive = weights[:, best].argmax()
file, frame = case.pictures[decisive]
print(labels[best], float(probabilities[0, best]), file, frame)
Image.fromarray(case.seen[decisive].transpose(1, 2, 0)).save("decisive.png")  # at the model's input size
