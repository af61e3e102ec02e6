"""Writes a personalised model as a release folder, with its own card and report. The caller signs it."""

import hashlib
import shutil
from dataclasses import asdict
from pathlib import Path
from typing import cast

from datavector.evaluation.patient_ids import PatientIds
from datavector.personalisation.advice import advise
from datavector.personalisation.choice import METHOD_VERSION, ScoreSource, find_unchecked_classes
from datavector.personalisation.cross_validation import FOLDS, CrossValidation
from datavector.personalisation.fitting import PersonalisedModel
from datavector.personalisation.overview import Overview, predictions_of
from datavector.release import CARD_FILE, DESCRIPTION_FILE, LABELS_FILE, REPORT_FILE, TRITON_CONFIG_FILE
from datavector.release.checksums import write_checksums
from datavector.release.formats import FIRST_READER, RELEASE_FORMAT, with_released_keys
from datavector.release.formatting import model_warning
from datavector.release.lineage import critical_class, is_interim, read_description
from datavector.release.personalised import log_factors, personalised_version
from datavector.release.pooled_results import evaluate_reference_set
from datavector.release.schema import ClassResults, ReleaseInfo
from datavector.release.triton_model import with_ood_output
from datavector.release.write import save_model, write_probes
from datavector.templates import render
from datavector.utils.console import format_list
from datavector.utils.fs import canonical_json, fsync_tree, translate_disk_full, write_json

RELEASE_CARD_FILE = "RELEASE_CARD.md"


def describe_model(model: PersonalisedModel) -> ReleaseInfo:
    """Return the model's `release.json`. Its version changes with whatever changes a result."""
    release = read_description(model.ensemble.release)
    has_network = model.choice.scores is ScoreSource.MEAN
    by_class = []
    for label in release["classes"]:
        points = {name: {"threshold": value} for name, value in model.choice.threshold_values.get(label, {}).items()}
        by_class.append(cast(ClassResults, {"points": points, "calibration": None}))
    description: ReleaseInfo = {
        **release,
        "format": RELEASE_FORMAT,
        "needs": FIRST_READER,
        "evaluation": {**evaluate_reference_set(None), "byClass": by_class},
        "hasOodDetector": bool(model.detector or release.get("hasOodDetector")),
        "personalised": {
            "release": release["version"],
            "vector": model.own_model.sha256 if model.own_model and has_network else "",
            "scores": model.choice.scores.name.lower(),
            "detector": model.detector_source.name.lower(),
        },
    }
    if model.choice.odds_factors:
        description["oddsFactors"] = dict(model.choice.odds_factors)
    detector = model.detector.pack() if model.detector else b""
    digest = hashlib.sha256(canonical_json([METHOD_VERSION, description]) + detector)
    return {**description, "version": personalised_version(release["version"], digest.hexdigest())}


def write_personalised_model(folder: Path, model: PersonalisedModel) -> None:
    """Write all files but the signature into a new folder, which only its owner can read."""
    description = describe_model(model)
    ensemble = model.ensemble
    is_averaged = model.test.is_averaged & (model.choice.scores is ScoreSource.MEAN)
    offsets = log_factors(model.choice.odds_factors, description["classes"])
    with translate_disk_full(folder):
        folder.mkdir(mode=0o700)
        save_model(folder, ensemble.build(is_averaged, offsets, model.detector), description)
        description["parity"] = asdict(write_probes(folder, ensemble.base.input))
        write_json(folder / DESCRIPTION_FILE, with_released_keys(description))
        config = (ensemble.release / TRITON_CONFIG_FILE).read_text(encoding="utf-8")
        (folder / TRITON_CONFIG_FILE).write_text(with_ood_output(config, description), encoding="utf-8")
        shutil.copyfile(ensemble.release / LABELS_FILE, folder / LABELS_FILE)
        shutil.copyfile(ensemble.release / CARD_FILE, folder / RELEASE_CARD_FILE)
        _write_pages(folder, model, description)
        write_checksums(folder)
        fsync_tree(folder)


def _write_pages(folder: Path, model: PersonalisedModel, description: ReleaseInfo) -> None:
    test = model.test
    validation = CrossValidation.run(test)
    overview = Overview.of(test, predictions_of(test, validation))
    unchecked = find_unchecked_classes(test)
    values = {
        "release": description,
        "model": model,
        "validation": validation,
        "overview": overview,
        "verdict": advise(overview, critical=critical_class(description)),
        "unchecked": format_list(unchecked, len(unchecked)) if model.detector else "",
        "noun": PatientIds.from_ids(test.patients).noun(test.classes.unit),
        "warning": model_warning(description.get("untrained", ()), is_interim=is_interim(description)),
        "folds": FOLDS,
    }
    for name, template in ((CARD_FILE, "card.md"), (REPORT_FILE, "report.html")):
        (folder / name).write_text(render(Path(__file__).with_name(template), **values), encoding="utf-8")
