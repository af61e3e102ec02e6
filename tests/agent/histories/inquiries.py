"""Asks `patient show` during a history, and judges its answers by what the witness has seen.

- A patient whom the witness saw in an upload or a fit is "used" or "unknown".
- With stable IDs and readable data, that patient is "used", and nobody is "unknown" but those who left the data
  together with a used patient.
- Every other patient is then "not used", or "never seen" if the patient came and went between two checks.

An upload that failed may have arrived, an equal image is the same image, and a read error may or may not keep an image
out of a task. The catalogue has a use before the ledger does, and a kill may come in between. So the witness accepts
"used" for these patients, too.
"""

import random
from collections import Counter, defaultdict

from agent.patient.answer import MAY_BE_MERGED, PatientLookup, Verdict
from agent.state_folder import StateFolder
from tests.agent.histories.archive import BLANK


class Inquiries:
    """`verdicts` counts how often each was given, with stable IDs and without."""

    def __init__(self, seed, archive, witness):
        self.verdicts = Counter()
        self._random = random.Random(seed)  # the events must not depend on the questions
        self._archive = archive
        self._witness = witness
        self._scans = defaultdict(set)  # all that each patient has ever had
        self._perhaps_used = set()

    def ask(self, settings, count=None):
        """Ask for some of the patients who have ever existed, or for all."""
        archive = self._archive
        for scan in archive.scans:
            self._scans[scan.patient].add(scan)
        self._perhaps_used.update(archive.failing, self._witness.used, self._witness.begun)
        entries = StateFolder(settings.state).ledger.entries()
        for entry in entries:
            sha256 = (entry.payload or {}).get("sha256", entry.sha256)
            self._perhaps_used.update(self._witness.images_by_work.get(sha256, ()))
        has_started = any(not base.suffix for base in settings.state.glob("bases/*"))  # not a partial download
        is_stable = archive.has_stable_ids and has_started and not (archive.is_away or archive.pending)
        is_stable &= bool(entries) or not self._witness.begun  # a kill before the first entry looks like a lost ledger
        lookup = PatientLookup(settings)
        if archive.failing:  # after an export, even the agent may be unable to tell which images it has
            is_stable &= not any(doubt.startswith("the data cannot be read") for doubt in lookup.answer("p").doubts)
        for patient in self._random.sample(sorted(self._scans), count or len(self._scans)):
            answer = lookup.answer(archive.pseudonym(patient))
            self.verdicts[is_stable, answer.verdict.value] += 1
            may_be_merged = answer.doubts == [MAY_BE_MERGED]
            assert answer.verdict in self._true_verdicts(patient, is_stable and not may_be_merged), answer

    def _true_verdicts(self, patient, is_stable):
        scans = self._scans[patient]
        # A merge may hide one of the two IDs: the old one before any check, or the new one if the images go at once.
        present = {scan for scan in scans if scan.patient == patient}
        is_listed = any(map(self._is_listed, present))
        evident = {scan for scan in present if self._is_listed(scan) or scan.has_evident_patient}
        if evident & self._witness.used:
            return {Verdict.USED} if is_stable else {Verdict.USED, Verdict.UNKNOWN}
        if not is_stable:
            return {*Verdict}
        colours = {scan.colour for scan in scans} - {BLANK}
        relatives = (others for others in self._scans.values() if colours & {scan.colour for scan in others})
        verdicts = {Verdict.NOT_USED}
        if any(others & self._perhaps_used for others in relatives):
            verdicts.add(Verdict.USED)
        if not (is_listed or patient in self._witness.checked_patients):
            verdicts.add(Verdict.NEVER_SEEN)
        return verdicts

    def _is_listed(self, scan):
        archive = self._archive
        return scan in archive.scans and bool(scan.answers) and scan.path.exists() and scan not in archive.failing
