"""`datavector.load_release`: load a release once, and classify images with it."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from datavector.errors import UsageError
from datavector.release.predict import Model, predict_with_model
from datavector.release.prediction_types import FailedPrediction, Prediction
from datavector.release.prevalence import Prevalence
from datavector.utils.fs import user_path


class Release:
    """A loaded release. Create it with `load_release`."""

    def __init__(self, model: Model, prevalence: Prevalence | None) -> None:
        self._model = model
        self._prevalence = prevalence

    @property
    def version(self) -> str:
        """The name of the model version."""
        return self._model.version

    @property
    def labels(self) -> tuple[str, ...]:
        """The names of the classes, or of a multi-label model's findings."""
        return tuple(self._model.labels)

    def predict(
        self, images: str | Path | Iterable[str | Path], *, series: str = ""
    ) -> list[Prediction | FailedPrediction]:
        """Classify image files, and return one dictionary per image, as `datavector predict` prints it.

        A file that cannot be classified raises no error: its dictionary has the keys "image" and "error". For a
        case-level model, each folder or multi-frame file is a case, and all single-image files together are one.

        Args:
            images: one path or several.
            series: the SeriesDescription to select in each case; by default the series with the most images.
        """
        paths = [user_path(images)] if isinstance(images, str | os.PathLike) else [*map(user_path, images)]
        return list(predict_with_model(self._model, paths, self._prevalence, series))


def load_release(path: str | Path, *, ca: str | Path | None = None, prevalence: str | Path | None = None) -> Release:
    """Load a release for inference, on a GPU if one works.

    Args:
        path: the release folder.
        ca: the CA certificate against which the release's signature is verified. Without it, none is verified.
        prevalence: a JSON file with the local number of patients per class, for prevalence-adjusted probabilities.
            By default the file that `datavector release fetch` puts next to the release, if there is one.

    Raises:
        DataVectorError: the release is missing or damaged, or its signature is not valid.

    Example:
        >>> release = datavector.load_release("simulation/release")
        >>> release.predict("image.png")[0]["label"]
        'melanoma'
    """
    folder = user_path(path)
    if not folder.is_dir():
        raise UsageError(f"{folder} is not a folder", remedy="give the folder of a release, which holds release.json")
    model = Model.open(folder, None if ca is None else user_path(ca))
    return Release(model, Prevalence.find(folder, None if prevalence is None else user_path(prevalence), model.classes))
