"""Why a model gives only probabilities. A decision needs an out-of-distribution detector, and thresholds."""

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.release.lineage import thresholds
from datavector.release.schema import OodTest, ReleaseInfo

NO_REFERENCE_SET = "the base model has no reference set to fit an out-of-distribution detector on"
UNUSABLE_REFERENCE_SET = "no out-of-distribution detector can be fitted on the reference set"


def forecast_missing_decisions(base: BaseModelFolder, images_flag: str) -> str:
    """Warn, before any hospital trains, if the releases of a base model will have no detector; "" if they will.

    Args:
        images_flag: the command's option for the reference set.
    """
    from datavector.release.graph.ood_check import fit_and_check_detector  # imports onnx

    outcome = "make no decisions, and give only probabilities"
    if not base.reference_summary:
        return f"releases will {outcome}, as {NO_REFERENCE_SET}; give about 100 labelled images with {images_flag}"
    detector, test = fit_and_check_detector(base, base.path / BASE_WEIGHTS_FILE)
    if detector:
        return ""
    # Each release fits its own, on features that training has changed.
    remedy = "try another --architecture, or a larger --size"
    return f"releases will probably {outcome}, as {_describe_failure(test)}; {remedy}"


def why_never_decides(base: BaseModelFolder) -> str:
    """Return the reason if no release of a base model can have a detector, and otherwise ""."""
    return "" if base.reference_summary else NO_REFERENCE_SET


def why_no_decisions(release: ReleaseInfo) -> str:
    """Return the reason for a release whose base model allows decisions; "" if it makes some."""
    if not release.get("hasOodDetector"):
        return _describe_failure(release.get("oodTest"))
    return "" if thresholds(release) else "it has no thresholds until hospitals have evaluated it on enough patients"


def _describe_failure(test: OodTest | None) -> str:
    if test is None:
        return UNUSABLE_REFERENCE_SET
    return f"the out-of-distribution detector flags only {test['flagged']} of {test['images']} synthetic foreign images"
