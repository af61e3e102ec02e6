"""What a release's evaluation counts, and what is known about the separation of training and test patients."""

from datavector.evaluation.patient_ids import PatientIds
from datavector.release.formatting import ALL_HOSPITALS, unit
from datavector.release.schema import HospitalMetrics, ReleaseInfo
from datavector.utils.console import format_count, format_list


def _patient_ids(metrics: HospitalMetrics) -> PatientIds:
    """Return which images of a hospital have a patient ID. Older releases do not say."""
    return PatientIds(metrics.get("patientIds", PatientIds.UNKNOWN))


def _count_pairs(metrics: HospitalMetrics) -> int:
    """Count a hospital's patient-label pairs, including those that are out-of-distribution."""
    return metrics["images"] + (metrics.get("refused") or 0)


def _count_people(metrics: HospitalMetrics) -> int:
    """Count the same patients once each, if the hospital reports that number."""
    flow = metrics.get("patients")
    return flow["heldOut"] - flow["leftOut"] if flow else _count_pairs(metrics)


def _hospitals(release: ReleaseInfo, dataset: str) -> list[HospitalMetrics]:
    hospitals = release["evaluation"].get("hospitals", {})
    return [metrics for name, metrics in hospitals.items() if dataset in (name, ALL_HOSPITALS)]


def person_noun(release: ReleaseInfo, dataset: str = ALL_HOSPITALS) -> str:
    """Return the noun for what the patient flow and a class's positives count: "patient", "image", "case" or "sample".

    Args:
        dataset: a name from `dataset_metrics`.
    """
    hospitals = _hospitals(release, dataset)
    if not hospitals:  # the reference set is counted by image
        return unit(release)
    return PatientIds.combine(map(_patient_ids, hospitals)).noun(unit(release))


def counted_noun(release: ReleaseInfo, dataset: str = ALL_HOSPITALS) -> str:
    """Return the noun for what totals count. A patient with two labels, as for two knees, is in them twice."""
    noun = person_noun(release, dataset)
    has_pairs = any(_count_pairs(metrics) > _count_people(metrics) for metrics in _hospitals(release, dataset))
    return f"{noun}-label pair" if has_pairs else noun


def describe_evaluated(release: ReleaseInfo) -> str:
    """Say on how many patients, of which hospitals, the model was evaluated."""
    hospitals = release["evaluation"]["hospitals"]
    people = format_count(sum(map(_count_people, hospitals.values())), f"held-out {person_noun(release)}")
    text = f"It was evaluated on {people} of {format_list(sorted(hospitals), 5)}."
    if counted_noun(release) != person_noun(release) and not release.get("multilabel"):
        pairs = format_count(sum(map(_count_pairs, hospitals.values())), counted_noun(release))
        text += f" Some have {unit(release)}s with different labels, so the results count {pairs}."
    return f"{text} {double_counting_warning(release)}".strip()


def double_counting_warning(release: ReleaseInfo) -> str:
    """Name the hospitals whose results do not count each patient once; "" if there are none."""
    names = [
        name
        for name, metrics in sorted(release["evaluation"].get("hospitals", {}).items())
        if not (metrics.get("countsPeople") or release.get("multilabel") or _patient_ids(metrics) is PatientIds.NONE)
    ]
    return f"At {format_list(names)}, a patient with several labels counts once for each." if names else ""


def separation_warning(release: ReleaseInfo) -> str:
    """Explain why the hospitals' results may not be those of unseen patients; "" if they are known to be."""
    hospitals = sorted(release["evaluation"].get("hospitals", {}).items())
    sample_unit = unit(release)
    statements = {
        PatientIds.NONE: "There are no patient IDs at {}.",
        PatientIds.SOME: f"Some {sample_unit}s have no patient ID at {{}}.",
        PatientIds.UNKNOWN: "It is unknown whether there are patient IDs at {}.",
    }
    sentences = []
    for kind, statement in statements.items():
        if names := [name for name, metrics in hospitals if _patient_ids(metrics) is kind]:
            sentences.append(statement.format(format_list(names)))
    if sentences:
        sentences.append(
            f"Without IDs, one patient's {sample_unit}s count separately and can be in both training and test data, "
            "so the results may be too good and the intervals too narrow."
        )
    if person_noun(release) == "sample":
        sentences.append(f"A sample is one patient, or one {sample_unit} without an ID.")
    if overlapping := [name for name, metrics in hospitals if metrics.get("untouched") is False]:
        sentences.append(f"The test data of {format_list(overlapping)} may have influenced training.")
    return " ".join(sentences)
