"""Run inference on image files with a release.

This module needs onnxruntime, numpy, pillow and cryptography besides the standard library, and the extra `dicom` for
DICOM files.

`datavector.inference.prediction_types` explains the keys of a prediction.
"""

import hashlib
import io
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import onnxruntime
from numpy.typing import NDArray

from datavector.artifacts.base_model import Input
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import (
    ImageDataset,
    StudyInspection,
    group_paths_by_case,
    inspect_files,
    read_image_pixels,
)
from datavector.errors import DataVectorError, ReleaseError, UsageError
from datavector.evaluation.roc import apply_calibration
from datavector.head.case_pooling import is_case_ood
from datavector.inference.prediction_types import (
    DecisiveImage,
    FailedPrediction,
    ImagePrediction,
    ImageSource,
    RawPrediction,
    with_warnings,
)
from datavector.inference.prevalence import Prevalence
from datavector.labels import Classes, multilabel_classes
from datavector.release import (
    DESCRIPTION_FILE,
    FINDING_THRESHOLD,
    IMAGE_PROBABILITIES,
    IMAGE_WEIGHTS,
    IMAGES,
    MODEL_FILE,
    OOD_SCORE,
    PIXELS,
    PROBES_FILE,
)
from datavector.release.checksums import read_checksums
from datavector.release.formats import parse_description
from datavector.release.formatting import model_warning
from datavector.release.graph.load import load_graph
from datavector.release.graph.onnx_session import Runtime, log_fallback
from datavector.release.graph.parity_probes import load_probes
from datavector.release.graph.subgraph import split_at_pixels
from datavector.release.lineage import (
    calibrations,
    critical_class,
    is_interim,
    read_description,
    thresholds,
)
from datavector.release.signature import Trust, read_signature
from datavector.release.states import resolve_link

Thresholds = Mapping[str, Mapping[str, float]]


class Batch(NamedTuple):
    """Images of one shape, and the tensor at which they enter the graph: IMAGES, or PIXELS behind its resizing."""

    images: NDArray[Any]
    tensor: str = IMAGES

    @property
    def image_size(self) -> tuple[int, int]:
        """The height and width of each image."""
        height, width = self.images.shape[2:] if self.tensor == PIXELS else self.images.shape[1:3]
        return height, width


@dataclass(frozen=True)
class Model:
    """A loaded release.

    Attributes:
        thresholds: by class and threshold name; classes without thresholds are omitted.
        is_multilabel: True for a multi-label model.
        max_images: the maximum number of images per case; 1 for an image-level model.
        calibrations: the intercept and slope of the Platt scaling, by class; uncalibrated classes are omitted.
        untrained: the labels that the model never predicts, for lack of training data.
        intended_use: as the policy states it; "" if it does not.
        critical: the label that must not be overlooked; "" if there is none.
        is_interim: whether the update that built it is still running.
        odds_factors: by label, for those that count less in a personalised model.
    """

    runtime: Runtime
    labels: Sequence[str]
    input: Input
    version: str
    thresholds: Thresholds
    is_multilabel: bool = False
    max_images: int = 1
    calibrations: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    untrained: Sequence[str] = ()
    intended_use: str = ""
    critical: str = ""
    is_interim: bool = False
    odds_factors: Mapping[str, float] = field(default_factory=dict)

    @classmethod
    def open(
        cls,
        release: Path,
        ca: Trust | None,
        *,
        use_gpu: bool = True,
        on_fallback: Callable[[str], None] = log_fallback,
    ) -> Model:
        """Load a release, on a GPU if one works. Raise ReleaseError if it fails verification or cannot be loaded.

        Args:
            release: the folder that holds `1/model.onnx`.
            ca: a PEM file of the CA whose signature is required; with None, only the checksums are compared.
            use_gpu: if False, run on the CPU.
            on_fallback: see `Runtime`.
        """
        release = resolve_link(release)
        digests = read_checksums(release) if ca is None else read_signature(release, ca)
        release_metadata = _read_metadata(release, digests)  # rejects a newer format
        # In one expression, so that the file's bytes are freed early.
        resizing, model = split_at_pixels(load_graph(release, _read_file(release, MODEL_FILE, digests)))
        runtime = Runtime(
            model,
            resizing=resizing,
            use_gpu=use_gpu,
            read_probes=lambda: load_probes(io.BytesIO(_read_file(release, PROBES_FILE, digests))),
            on_fallback=on_fallback,
        )
        model_meta = runtime.session.get_modelmeta()
        metadata = model_meta.custom_metadata_map
        try:
            properties = parse_description(model_meta.description or "{}")  # the ONNX doc string holds JSON
            loaded = cls(
                runtime=runtime,
                labels=json.loads(metadata["labels"]),
                input=Input.parse(json.loads(metadata["input"])),
                version=metadata["version"],
                # The ONNX file has the thresholds at export time. Those in `release.json` include later evaluations.
                thresholds=release_metadata.thresholds,
                calibrations=release_metadata.calibrations,
                intended_use=release_metadata.intended_use,
                critical=release_metadata.critical,
                is_interim=release_metadata.is_interim,
                is_multilabel=properties.get("multilabel", False),
                max_images=properties.get("maxImages", 1),
                untrained=properties.get("untrained", ()),
                odds_factors=properties.get("oddsFactors", {}),
            )
        except (KeyError, ValueError, TypeError, AttributeError, UsageError) as error:
            raise ReleaseError(
                f"the model in {release} does not say its labels, how it sees images, and its version",
                remedy="give a release that DataVector wrote; check it with `datavector verify`",
            ) from error
        if (loaded.version, metadata.get("weights_sha256")) != release_metadata.model_identity:
            raise ReleaseError(
                f"{release / DESCRIPTION_FILE} describes another model than {MODEL_FILE}, which is {loaded.version}",
                remedy="if the release is being copied, wait for the end; otherwise fetch it again",
            )
        return loaded

    @property
    def warning(self) -> str:
        """What stands beside each of its results for people; "" if nothing needs to."""
        return model_warning(self.untrained, is_interim=self.is_interim)

    @property
    def session(self) -> onnxruntime.InferenceSession:
        """The current ONNX Runtime session. It changes if the GPU fails."""
        return self.runtime.session

    @property
    def classes(self) -> Classes:
        """The classes as in training: `labels`, or for a multi-label model a negative and a positive class each."""
        if self.is_multilabel:
            return multilabel_classes(self.labels, max_images=self.max_images)
        return Classes(self.labels, max_images=self.max_images)

    def by_class[Value](self, values: Mapping[str, Value]) -> dict[str, Value | None] | None:
        """Expand per-class values to all labels, with None for missing ones; None if there are no values at all."""
        return {label: values.get(label) for label in self.labels} if values else None

    @property
    def outputs(self) -> list[str]:
        """The output names. The OOD score is absent if the release has no detector."""
        return [output.name for output in self.session.get_outputs()]

    def batch_from_pixels(self, pixels: NDArray[np.uint8]) -> Batch:
        """Return the batch for images that are preprocessed as in training, shape (images, 3, size, size)."""
        return Batch(pixels.astype(np.float32), PIXELS)

    def batch_from_file(self, path: Path, frame: int = 0) -> Batch:
        """Return the batch for one image of a file, or raise UnreadableData."""
        return self.batch_from_pixels(read_image_pixels(path, frame, self.input)[None])

    def run(self, images: NDArray[Any], tensor: str = IMAGES) -> dict[str, FloatArray]:
        """Run a `Batch`, and return the outputs by name.

        Outputs have one row per image. For a case-level model the batch is one case, and `logits` and `probabilities`
        have a single row.
        """
        return dict(zip(self.outputs, self.runtime.run({tensor: images}), strict=True))

    def require_numbers(self, outputs: Mapping[str, FloatArray]) -> None:
        """Raise ReleaseError for NaN, which reaches no threshold, and so would rule every class out."""
        if any(np.isnan(values).any() for values in outputs.values()):
            raise ReleaseError(
                f"{self.version} has computed NaN, so there is no prediction",
                remedy="check the release with `datavector verify`, and inform the aggregator's operator",
            )

    def to_prediction(
        self, outputs: Mapping[str, FloatArray], image_names: Sequence[tuple[str, int]] = ()
    ) -> RawPrediction:
        """Turn the raw outputs for one image or one case into a prediction.

        Args:
            image_names: the file name and frame number of each image; only for a case.
        """
        self.require_numbers(outputs)
        probabilities = outputs["probabilities"][0]
        by_label = dict(zip(self.labels, probabilities.tolist(), strict=True))
        is_ood = self.is_ood(outputs) if OOD_SCORE in outputs else None
        scalings = {} if is_ood else self.calibrations  # calibration does not hold out of distribution
        _, reached = self._decide(probabilities)
        above = self.by_class(reached)
        prediction: RawPrediction = {
            "probabilities": by_label,
            "calibrated": self.by_class(
                {label: float(apply_calibration(by_label[label], *scaling)) for label, scaling in scalings.items()}
            ),
            # Omit the classes that reach no threshold ([]), but keep those that have none (None).
            "above": above and {label: names for label, names in above.items() if names != []},
            "is_ood": is_ood,
            "version": self.version,
        }
        if self.untrained:
            prediction["untrained"] = [*self.untrained]
        if self.max_images > 1:
            prediction["decided_by"], prediction["images"] = self._describe_case_images(outputs, image_names)
        return prediction

    def _decide(self, probabilities: FloatArray) -> tuple[list[int], dict[str, list[str]]]:
        """Return the predicted class indices (the top class, or all findings), and the thresholds reached per class."""
        indices = (
            np.flatnonzero(probabilities >= FINDING_THRESHOLD)
            if self.is_multilabel
            else probabilities.argmax().reshape(1)
        )
        by_label = dict(zip(self.labels, probabilities.tolist(), strict=True))
        return indices.tolist(), {
            label: [name for name, threshold in points.items() if by_label[label] >= threshold]
            for label, points in self.thresholds.items()
        }

    def is_ood(self, outputs: Mapping[str, FloatArray]) -> bool:
        """Return whether an image, or a case as a whole, is out-of-distribution."""
        is_image_ood = outputs[OOD_SCORE][:, 0] >= 1  # scores are scaled so that 1 is the threshold
        if IMAGE_WEIGHTS not in outputs:
            return bool(is_image_ood[0])

        def decide_from_logits(logits: FloatArray) -> tuple[list[int], object]:
            odds = np.exp(logits - (0 if self.is_multilabel else logits.max()))
            return self._decide(odds / (1 + odds) if self.is_multilabel else odds / odds.sum())

        return is_case_ood(is_image_ood, outputs["logits"][0], outputs[IMAGE_WEIGHTS], decide_from_logits)

    def _describe_case_images(
        self, outputs: Mapping[str, FloatArray], image_names: Sequence[tuple[str, int]]
    ) -> tuple[dict[str, DecisiveImage], list[ImagePrediction]]:
        """Return, for a case, the image with the highest pooling weight for each class, and each image's prediction."""
        flags = (outputs[OOD_SCORE][:, 0] >= 1).tolist() if OOD_SCORE in outputs else [None] * len(image_names)
        sources = [
            ImageSource(image=name, frame=frame, is_ood=is_ood)
            for (name, frame), is_ood in zip(image_names, flags, strict=True)
        ]
        decisive: dict[str, DecisiveImage] = {}
        for label, weights in zip(self.labels, outputs[IMAGE_WEIGHTS].T, strict=True):
            source = sources[int(weights.argmax())]
            decisive[label] = {**source, "share": float(weights.max())}
        predictions: list[ImagePrediction] = []
        for source, probabilities in zip(sources, outputs[IMAGE_PROBABILITIES].tolist(), strict=True):
            predictions.append({**source, "probabilities": dict(zip(self.labels, probabilities, strict=True))})
        return decisive, predictions


def open_with_prevalence(
    release: Path, ca: Trust | None, prevalence_file: Path | None, on_provider: Callable[[str], None] | None = None
) -> tuple[Model, Prevalence | None]:
    """Load a release and the local class counts for a command.

    Args:
        ca: a PEM file of the CA whose signature is required; with None, only the checksums are compared.
        on_provider: called with a line that names the execution provider, and again whenever the CPU takes over.
            By default, only the latter is logged.
    """
    if on_provider is None:
        model = Model.open(release, ca)
    else:
        model = Model.open(release, ca, on_fallback=lambda _: None)  # the next line reports it, with the version
        on_provider(f"{model.version} {model.runtime.description}")
        model.runtime.on_fallback = lambda description: on_provider(f"{model.version} {description}")
    return model, Prevalence.read(prevalence_file).matched_to(model.classes) if prevalence_file else None


def predict_with_model(
    model: Model, images: Sequence[Path], prevalence: Prevalence | None, series: str
) -> Iterator[RawPrediction | FailedPrediction]:
    """Classify image files with a loaded release, lazily. `series` is the SeriesDescription to select in each case."""
    if model.classes.is_case_level:
        predictions = (_classify_case(model, case, series) for case in group_paths_by_case(images))
    else:
        images = list(images)  # read twice, and a script may pass `Path.glob`'s iterator
        inspection = inspect_files(images)  # together, because only its series shows some scouts, and gaps
        predictions = (_classify(model, image, inspection) for image in images)
    return (
        prediction if "error" in prediction else adjust_for_prevalence(prediction, model, prevalence)
        for prediction in predictions
    )


def adjust_for_prevalence(prediction: RawPrediction, model: Model, prevalence: Prevalence | None) -> RawPrediction:
    """Add the prevalence-adjusted prediction under the key "adjusted", if the local prevalence is known."""
    if prevalence is None or prediction["is_ood"]:
        return prediction
    return {**prediction, "adjusted": prevalence.adjust(prediction["probabilities"], model.classes, model.odds_factors)}


class _InferenceMetadata(NamedTuple):
    """The part of `release.json` that inference needs."""

    thresholds: Thresholds
    calibrations: Mapping[str, tuple[float, float]]
    intended_use: str
    critical: str
    is_interim: bool
    model_identity: tuple[str, str]  # the version and the digest of the weights, which the ONNX file has too


def _read_metadata(release: Path, digests: Mapping[str, str]) -> _InferenceMetadata:
    content = _read_file(release, DESCRIPTION_FILE, digests)
    try:
        description = read_description(release, content)
        return _InferenceMetadata(
            thresholds(description),
            calibrations(description),
            description.get("about", {}).get("purpose", ""),
            critical_class(description),
            is_interim(description),
            (description["version"], description["weights_sha256"]),
        )
    except (KeyError, ValueError, TypeError, AttributeError) as error:
        raise ReleaseError(
            f"{release / DESCRIPTION_FILE} is damaged ({type(error).__name__}: {error})",
            remedy="fetch the release again",
        ) from error


def _read_file(release: Path, name: str, digests: Mapping[str, str]) -> bytes:
    """Read a file, and check its digest. Reading only once ensures that the checked bytes are the ones used."""
    try:
        content = (release / name).read_bytes()
    except OSError as error:
        raise ReleaseError(
            f"{release / name} cannot be read ({error.strerror})", remedy="fetch the release again"
        ) from error
    if hashlib.sha256(content).hexdigest() != digests.get(name):
        raise ReleaseError(
            f"{release / name} is damaged, or was altered after the release was made",
            remedy="fetch the release again; if that does not help, inform the aggregator's operator",
        )
    return content


def _classify(model: Model, image: Path, inspection: StudyInspection) -> RawPrediction | FailedPrediction:
    def classify() -> RawPrediction:
        prediction = model.to_prediction(model.run(*model.batch_from_file(image)))
        return with_warnings(prediction, inspection.warnings([image]))

    return _catch_errors(image, classify)


def _classify_case(model: Model, paths: Sequence[Path], series: str) -> RawPrediction | FailedPrediction:
    def classify() -> RawPrediction:
        dataset = ImageDataset.from_case_files(paths, model.classes, series)
        case = dataset.load_case(model.input)
        names = [(str(path), frame) for path, frame in case.pictures]
        prediction = model.to_prediction(model.run(*model.batch_from_pixels(case.seen)), names)
        return {**with_warnings(prediction, dataset.input_warnings(case)), "left_out": case.left_out}

    return _catch_errors(paths[0], classify)


def _catch_errors(image: Path, classify: Callable[[], RawPrediction]) -> RawPrediction | FailedPrediction:
    try:
        prediction = classify()
    except DataVectorError as error:
        return {"image": str(image), "error": str(error)}
    except Exception as error:  # ONNX Runtime's errors, such as too little memory for a huge image
        return {"image": str(image), "error": f"{image} cannot be classified ({type(error).__name__}: {error})"}
    return {"image": str(image), **prediction}
