"""`datavector.load_release`: load a release once, and classify images with it."""

import os
from collections.abc import Iterable
from pathlib import Path

from PIL.Image import Image

from datavector.errors import DataError, UsageError
from datavector.inference.heatmap import draw_heatmap, require_label
from datavector.inference.predict import Model, open_with_prevalence, predict_with_model
from datavector.inference.prevalence import Prevalence
from datavector.inference.result_text import summarize
from datavector.inference.result_types import ClassificationResult
from datavector.inference.results import file_result
from datavector.release.signature import trust_in
from datavector.utils.fs import user_path
from datavector.utils.paths import is_dir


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

    def classify(self, images: str | Path | Iterable[str | Path], *, series: str = "") -> list[ClassificationResult]:
        """Classify image files, and return one dictionary per image, as `predict --format api` prints it.

        A file that cannot be classified raises no error: its result has the status "failed". For a case-level model,
        each folder or multi-frame file is a case, and all single-image files together are one.

        Args:
            images: one path or several.
            series: the SeriesDescription to select in each case; by default the series with the most images.
        """
        paths = [user_path(images)] if isinstance(images, str | os.PathLike) else [*map(user_path, images)]
        predictions = predict_with_model(self._model, paths, self._prevalence, series)
        return [file_result(prediction, self._model) for prediction in predictions]

    def heatmap(self, image: str | Path, *, label: str = "", series: str = "") -> Image:
        """Return an image, or a case's key image, with the regions that support a class in colour.

        Args:
            label: the class; by default a positive one, or else the most probable. `info["Title"]` names it.

        Raises:
            DataVectorError: the class is unknown, or the image is unreadable or out of distribution.
        """
        require_label(self._model, label)
        (result,) = self.classify(image, series=series)
        if result["status"] != "classified":
            raise DataError(f"{image} has no heat map", remedy=summarize(result).text)
        overlay, title, _ = draw_heatmap(self._model, result, label)
        overlay.info["Title"] = title
        return overlay


def load_release(
    path: str | Path,
    *,
    ca: str | Path | None = None,
    prevalence: str | Path | None = None,
    signer: str | Path | None = None,
    unsigned: bool = False,
) -> Release:
    """Load a release for inference, on a GPU if one works.

    Args:
        path: the release folder.
        ca: the CA certificate against which the release's signature is verified.
        signer: for a personalised model, the certificate of the agent that has signed it.
        unsigned: verify no signature, as for the release of a simulation. The checksums are still compared.
        prevalence: a JSON file with the local number of patients per class, for prevalence-adjusted probabilities.

    Raises:
        DataVectorError: the release is missing or damaged, or its signature is not valid.

    Example:
        >>> release = datavector.load_release("simulation/release", unsigned=True)
        >>> release.classify("image.png")[0]["classes"][0]["label"]
        'melanoma'
    """
    folder = user_path(path)
    if not is_dir(folder):
        raise UsageError(f"{folder} is not a folder", remedy="give the folder of a release, which holds release.json")
    trust = trust_in(ca, signer, unsigned=unsigned)
    return Release(*open_with_prevalence(folder, trust, user_path(prevalence) if prevalence else None))
