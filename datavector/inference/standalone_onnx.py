"""`datavector release export`: a release as one plain ONNX file with its thresholds, or as a model for Triton."""

import json
import shutil
from pathlib import Path

import onnx
from onnx import helper

from datavector.errors import ReleaseError, UsageError
from datavector.inference.predict import Model
from datavector.inference.results import named_thresholds
from datavector.release import (
    DESCRIPTION_FILE,
    IMAGE_PROBABILITIES,
    IMAGE_WEIGHTS,
    MODEL_FILE,
    OOD_SCORE,
    PROBES_FILE,
)
from datavector.release.formatting import INTERIM_WARNING, runtime_restriction
from datavector.release.graph.load import load_graph
from datavector.release.graph.onnx_session import onnx_logits, open_model
from datavector.release.graph.parity_probes import compare_logits, load_probes
from datavector.release.graph.resize import replace_antialiased_resize
from datavector.release.graph.subgraph import remove_unused_initializers
from datavector.release.lineage import is_interim, read_description
from datavector.release.personalised import PRIVACY_WARNING
from datavector.release.schema import ReleaseInfo
from datavector.release.signature import Trust, trust_in
from datavector.release.states import resolve_link
from datavector.release.triton_model import copy_for_triton
from datavector.release.verify import verify_release
from datavector.utils.fs import atomic_write, is_empty_folder, user_path
from datavector.utils.paths import exists, is_dir, is_file

EXPORT_FILE = "model.onnx"  # its name in the output folders of the demo and of a simulation
NOTICE = "This export is unsigned. It will not notice a revocation or new thresholds. It is not a medical device."
STANDARD_NAMES = {OOD_SCORE: "ood_score", IMAGE_PROBABILITIES: "image_probabilities", IMAGE_WEIGHTS: "image_weights"}


def export_release(
    release: str | Path,
    file: str | Path,
    *,
    ca: str | Path | None = None,
    signer: str | Path | None = None,
    unsigned: bool = False,
) -> list[str]:
    """Verify a release, write it as one ONNX file, and return the names of that file's outputs.

    The file is unsigned, and learns of no revocation.

    Args:
        release: the release folder.
        ca: the CA certificate against which the release's signature is verified.
        signer: for a personalised model, the certificate of the agent that has signed it.
        unsigned: verify no signature, as for the release of a simulation. The checksums are still compared.

    Raises:
        DataVectorError: the release does not verify, or the file cannot be at that path.
    """
    return export_trusted(resolve_link(user_path(release)), user_path(file), trust_in(ca, signer, unsigned=unsigned))


def export_trusted(folder: Path, output: Path, trust: Trust | None) -> list[str]:
    """Do the work of `export_release`."""
    if is_dir(output) or output.resolve().is_relative_to(folder.resolve()):
        raise UsageError(f"{output} is a folder, or inside the release", remedy="name a file such as model.onnx")
    if is_file(output) and output.suffix != ".onnx":
        raise UsageError(f"{output} exists, and is no ONNX file", remedy="name a file such as model.onnx")
    _require_verified(folder, trust)
    exported = _build(folder)
    content = exported.SerializeToString()
    images, logits = load_probes(folder / PROBES_FILE)
    if not compare_logits(logits, onnx_logits(open_model(content), images)).difference_ok:
        raise ReleaseError(f"the export of {folder} gives other logits", remedy=f"use its {MODEL_FILE} instead")
    with atomic_write(output, mode=0o600 if "personalised" in read_description(folder) else 0o644) as stream:
        stream.write(content)
    return [value.name for value in exported.graph.output]


def export_for_triton(folder: Path, output: Path, trust: Trust | None) -> None:
    """Verify a release, and write it into a new folder, as an entry of a Triton model repository."""
    if (exists(output) and not is_empty_folder(output)) or output.resolve().is_relative_to(folder.resolve()):
        raise UsageError(f"{output} exists, or is inside the release", remedy="remove it, or name a new folder")
    _require_verified(folder, trust)
    output.mkdir(0o700 if "personalised" in read_description(folder) else 0o777, parents=True, exist_ok=True)
    shutil.copyfile(folder / DESCRIPTION_FILE, output / DESCRIPTION_FILE)  # for its thresholds
    copy_for_triton(folder, output, output / MODEL_FILE)


def _require_verified(folder: Path, trust: Trust | None) -> None:
    for check in verify_release(folder, trust).checks:
        if not check.ok:
            raise ReleaseError(f"{folder} does not verify: {check.detail}", remedy="fetch or create the release again")


def notice(description: ReleaseInfo) -> str:
    warnings = [INTERIM_WARNING] * is_interim(description) + [PRIVACY_WARNING] * ("personalised" in description)
    return " ".join([NOTICE, *warnings])


def _build(folder: Path) -> onnx.ModelProto:
    description = read_description(folder)
    model = Model.open(folder, None, use_gpu=False)
    exported = load_graph(folder)
    if runtime_restriction(description):
        exported = replace_antialiased_resize(exported, model.input)
    graph = exported.graph
    for output in graph.output:
        if name := STANDARD_NAMES.get(output.name):
            graph.node.append(helper.make_node("Identity", [output.name], [name]))
            output.name = name
    remove_unused_initializers(graph)  # older releases have some
    exported.doc_string = notice(description)
    helper.set_model_props(exported, _metadata(model, description))
    return exported


def _metadata(model: Model, description: ReleaseInfo) -> dict[str, str]:
    calibrations = model.calibrations.items()
    structured = {
        "labels": model.labels,
        "thresholds": {label: named_thresholds(model, label) for label in model.labels},
        "calibrations": {label: {"intercept": intercept, "slope": slope} for label, (intercept, slope) in calibrations},
        "untrained_labels": model.untrained,
        "images_per_case": model.max_images,
        "input": description["input"],
    }
    return {
        "version": model.version,
        "task": "multilabel" if model.is_multilabel else "multiclass",
        "intended_use": model.intended_use,
        "notice": notice(description),
        **{key: json.dumps(value, ensure_ascii=False) for key, value in structured.items()},
    }
