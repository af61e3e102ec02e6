"""Run a release on files, all of which must be readable."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from datavector.inference.predict import Model, predict_with_model
from datavector.inference.prediction_types import RawPrediction


def predict_or_exit(release: Path, images: Sequence[Path]) -> Iterator[RawPrediction]:
    for prediction in predict_with_model(Model.open(release, None), images, None, ""):
        if "error" in prediction:
            raise SystemExit(f"a prediction failed: {prediction}")
        yield prediction
