"""The verdict that opens a hospital's reports: which model to serve.

`advise` has the rules in their order, and docs/personalised-model.md has them as a table. Only a
revocation or a rejection stops a server. The rest is advice.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from datavector.evaluation.gain import CHANCE, Gain, Outcome, beats_chance
from datavector.evaluation.patient_counts import count_patients
from datavector.evaluation.roc import MIN_AUROC_PATIENTS
from datavector.personalisation.overview import OWN_MODEL, PERSONALISED, RELEASE, Overview
from datavector.utils.console import format_count

PROMISING_AUROC = 0.6  # nearer to chance, an estimate of the missing patients would be mostly noise
MIN_ABSTAINED_PATIENTS = 5  # fewer abstentions in a class are no evidence against a model
NEGLIGIBLE_DIFFERENCE = 0.02  # if the intervals end within this, two models are level, and more patients would not help
PREVIEW = "The personalised model here is a preview: the agent builds the real one if personalised_model is on."
NOT_INDEPENDENT = "These images may have been trained on: check this advice on others."
TURN_OFF = "The agent keeps the personalised model in use until you turn personalised_model off."
OTHER_IMAGES = "To use other labelled images, run: datavector evaluate MODEL IMAGES --all --config agent.toml"


class Verdict(NamedTuple):
    """A box at the top of a page. `style` is its CSS class."""

    style: str
    title: str
    text: str

    def __str__(self) -> str:
        return f"{self.title}.\n{self.text}".strip()


REVOKED = Verdict("bad", "Serve nothing, as this release is revoked", "Stop using it and its personalised model.")


def advise(overview: Overview, *, critical: str = "", is_independent: bool = True) -> Verdict:
    """Say which model to serve. Even the best may miss many patients, so the box is never green.

    Args:
        critical: the class that must not be overlooked; "" if there is none, or it is not known.
    """
    # 1. A rejected release must not be served in any form.
    if contradiction := overview.held_out.contradiction:
        title = f"Serve nothing, as here {contradiction}"
        return Verdict("bad", title, "Check that no labels are swapped.")
    # 2. A model is advised only on evidence.
    faults = {name: " and ".join(_faults(overview, name, critical)) for name in overview.models if name != OWN_MODEL}
    model, title = _choose_model(overview, faults)
    # 3. The text says what speaks against that model, and what the evidence does not cover.
    sentences = [*_remarks(overview, model, faults)] if model else []
    if model and (unproven := _find_unproven(overview, model)):
        title += f", but do not rely on results for {', '.join(unproven)}"
        sentences.extend(_explain_unproven(overview, model, unproven))
    if model and not is_independent:
        sentences.append(NOT_INDEPENDENT)
    style = "plain" if model and not sentences else "warn"
    if overview.is_preview:
        sentences.append(PREVIEW)
    if not model:
        sentences.extend(_describe_shortage(overview))
    return Verdict(style, title, " ".join(sentences))


def _choose_model(overview: Overview, faults: Mapping[str, str]) -> tuple[str, str]:
    """Return the name of the model to serve, or "" for none, and the advice. `faults` has "" for an acceptable one."""
    has_aurocs = all(map(overview.auroc, faults))
    if not has_aurocs or all(faults.values()):
        reasons = [] if has_aurocs else ["the test patients are too few"]
        reasons += [f"{name} {faults[name]}" for name in ([RELEASE] if overview.is_preview else faults) if faults[name]]
        return "", f"Do not serve yet, as {', and '.join(reasons)}"
    if PERSONALISED not in faults:
        reason = ", as no personalised model can be judged on these patients" if OWN_MODEL in overview.models else ""
        return RELEASE, f"Serve {RELEASE}{reason}"
    if faults[PERSONALISED]:
        return RELEASE, f"Serve {RELEASE}, as {PERSONALISED} {faults[PERSONALISED]}"
    if faults.get(RELEASE) == "" and overview.gain(PERSONALISED, RELEASE).outcome is Outcome.WORSE:
        return RELEASE, f"Serve {RELEASE}, as {PERSONALISED} is clearly worse"
    return PERSONALISED, f"Serve {PERSONALISED}"


def _faults(overview: Overview, model: str, critical: str) -> Iterator[str]:
    """Yield what rules a model out."""
    auroc = overview.auroc(model)
    if auroc and not beats_chance(auroc):
        yield "is not clearly better than chance"
    elif auroc and critical in _find_unproven(overview, model):
        fault = "is not clearly better than chance" if overview.auroc(model, critical) else "has too few test patients"
        yield f"{fault} for the critical class {critical}"
    if (is_ood := overview.models[model].abstained) is not None:
        # A patient counts as the fraction of their samples that are refused.
        shares = overview.test.entries.mean(is_ood[:, None].astype(float))
        for label, _, positives, _ in overview.test.sides:
            abstained, patients = shares[positives].sum(), positives.sum()
            if abstained > patients / 2 and abstained >= MIN_ABSTAINED_PATIENTS:
                yield f"refuses {abstained:.0f} of {patients} patients with {label}"


def _find_unproven(overview: Overview, model: str) -> list[str]:
    """Return the classes or findings without evidence: they have no AUROC, or its interval reaches chance."""
    aurocs = {label: overview.auroc(model, label) for label in overview.test.classes.output_names}
    return [label for label, auroc in aurocs.items() if not (auroc and beats_chance(auroc))]


def _explain_unproven(overview: Overview, model: str, labels: Sequence[str]) -> Iterator[str]:
    if at_chance := [label for label in labels if overview.auroc(model, label)]:
        yield f"{model.capitalize()} is not clearly better than chance for {', '.join(at_chance)}."
    if unranked := [label for label in labels if label not in at_chance]:
        yield f"The test patients are too few to judge {', '.join(unranked)}."


def _describe_shortage(overview: Overview) -> Iterator[str]:
    """Say how many patients are missing, if more of them may give the evidence."""
    test = overview.test
    best = max(filter(None, map(overview.auroc, overview.models.keys() - {OWN_MODEL})), default=None)
    if best is None:
        missing_by_label = {
            label: [max(MIN_AUROC_PATIENTS - test.count_patients(side), 0) for side in sides]
            for label, column, *sides in test.sides
            if test.is_shared[column]
        }
        label, (positives, negatives) = min(missing_by_label.items(), key=lambda item: sum(item[1]))
        yield f"An AUROC needs {MIN_AUROC_PATIENTS} patients with a class and {MIN_AUROC_PATIENTS} without it."
        yield f"Missing for {label}: {positives} with it, and {negatives} without it. {OTHER_IMAGES}"
    elif not beats_chance(best) and best.value >= PROMISING_AUROC:
        # An interval's width falls with the square root of the number of patients.
        growth = ((best.value - best.low) / (best.value - CHANCE)) ** 2 - 1
        missing = int(growth * count_patients(test.labels, test.patients)) + 1
        yield f"At this AUROC, the evidence would need about {format_count(missing, 'more patient')}. {OTHER_IMAGES}"


def _remarks(overview: Overview, model: str, faults: Mapping[str, str]) -> Iterator[str]:
    """Yield the sentences on the advised model, and on the other one."""
    if caveats := ", and ".join(_caveats(overview, model)):
        yield f"But {caveats}."
    if faults.get(RELEASE):
        yield f"Do not serve {RELEASE}, which {faults[RELEASE]}."
    if model == RELEASE and PERSONALISED in faults and not overview.is_preview:
        yield TURN_OFF


def _caveats(overview: Overview, model: str) -> Iterator[str]:
    abstained = overview.models[model].abstained
    thresholds = overview.held_out.release_thresholds
    if not (overview.is_preview and model == PERSONALISED):  # the built model may have a detector of its own
        if abstained is None:
            yield "it makes no decisions, for lack of an out-of-distribution detector"
        elif thresholds is not None and not any(thresholds.values()):
            yield "it makes no decisions until the hospitals' evaluations give it thresholds"
        if abstained is not None and abstained.mean() > 0.5:
            yield f"it refuses most of these {overview.test.classes.unit}s"

    gain = overview.gain(model, OWN_MODEL)
    if losses := [metric for metric, difference in gain.by_metric.items() if Outcome.of(difference) is Outcome.WORSE]:
        yield f"it clearly loses to {OWN_MODEL} in {' and '.join(losses)}"
    elif OWN_MODEL in overview.models and _is_inconclusive(gain):
        yield f"the test patients are too few to tell whether it beats {OWN_MODEL}"
    if RELEASE not in overview.models:
        yield "it is not compared with its release, which is not in the agent's state folder"


def _is_inconclusive(gain: Gain) -> bool:
    is_level = all(metric and max(-metric.low, metric.high) <= NEGLIGIBLE_DIFFERENCE for metric in gain)
    return gain.outcome is Outcome.UNCLEAR and not is_level
