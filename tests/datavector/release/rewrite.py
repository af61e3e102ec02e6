"""Change a test's own copy of a release."""

import shutil
from pathlib import Path

from datavector.evaluation.patient_counts import PatientEvaluation
from datavector.release.lineage import read_description
from datavector.release.write import Digests, with_results, write_state


def rewrite(
    folder: Path,
    results: dict[str, PatientEvaluation] | None = None,
    members: set[str] | None = None,
    **changes: object,
) -> Digests:
    """Replace a release by its next state, with these keys of release.json. By default, all results are members'."""
    description = read_description(folder) | changes
    if results is not None:
        description = with_results(description, results, frozenset(results if members is None else members), None)
    previous = folder.rename(folder.with_name(f".{folder.name}.previous"))
    digests = write_state(folder, previous, description)
    shutil.rmtree(previous)
    return digests
