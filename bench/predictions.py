"""Run a release on files, all of which must be readable."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from datavector.release.inference.predict import predict
from datavector.release.inference.prediction_types import Prediction


def predict_or_exit(release: Path, images: Sequence[Path]) -> Iterator[Prediction]:
    for prediction in predict(release, images):
        if "error" in prediction:
            raise SystemExit(f"a prediction failed: {prediction}")
        yield prediction
