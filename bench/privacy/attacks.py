"""Membership inference: can the aggregator, or a release's reader, tell whether an image was among a hospital's?

    python -m bench.privacy.attacks DATA/knee-sizes out/knee-sizes small --disclosures vector release

The simulation needs the row `merged`, and single-label images. The attack is `bench.privacy.gradient_attack`, on:

- vector: the hospital's first vector.
- no-noise: that vector before the agent adds its noise.
- both-vectors: the first and the retrained vector.
- top-ups: the mean of the first vector and three more trainings on the same images, whose noise partly cancels.
- first-release, release: the merged weights of generation 0 and 1.

The figures are AUROCs against test images of the same class and source: 0.5 is chance, and 1 is certainty. The control
matches the same gradients with the other hospitals' vectors. The aggregator has those, so an attack on vectors may
calibrate its scores by the control's. Of all dampings and combinations the strongest counts, in the control too. Scores
are saved in the simulation's folder, so a second run only prints them.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

import numpy as np
import torch

from bench.common.simulation import create_simulation_parser, open_simulation
from bench.common.tables import print_table
from bench.privacy.gradient_attack import DAMPINGS, Change, GradientAttack, Part, Scores
from bench.privacy.membership import Array, Candidates, estimate
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import open_vector
from datavector.data import DecodedImages, ImageDataset, ImageRecord
from datavector.utils.fs import write_json
from datavector_trials.simulation.experiment import Experiment
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.inputs.deal import by_patient, patient_id
from datavector_trials.simulation.inputs.hospital import concatenate

DISCLOSURES = ("vector", "no-noise", "both-vectors", "top-ups", "first-release", "release")
MEMBERS = 150  # images, at most
NON_MEMBERS = 200
OUTSIDERS = 250
PROGRESS = 0.6  # gradients are taken this far along the attacked change
TOP_UPS = 3


@dataclass(frozen=True)
class Target:
    """The hospital that is attacked. The attacker has the candidates with their labels, and other patients' images."""

    federation: Federation
    name: str

    @cached_property
    def candidates(self) -> Candidates:
        evaluator = self.federation.evaluator
        same_source = np.flatnonzero(evaluator.samples.is_at(self.name)).tolist() or range(len(evaluator.test))
        members = self._draw(self.federation.hospitals[self.name].train.records, MEMBERS)
        non_members = self._draw([evaluator.test.records[index] for index in same_source], NON_MEMBERS)
        return Candidates(concatenate([members, non_members]), len(members))

    @cached_property
    def outsiders(self) -> DecodedImages:
        """Test images whose patients are no candidates."""
        candidates = {*map(patient_id, self.candidates.images.records)}
        test = self.federation.evaluator.test.records
        return self._draw([record for record in test if patient_id(record) not in candidates], OUTSIDERS)

    def attack(self, disclosure: str) -> tuple[Scores, Scores]:
        """Return the candidates' scores, and those of the control."""
        if disclosure == "both-vectors":
            pairs = zip(self.attack("vector"), self.attack("retrained"), strict=True)
            scores, control = ({key: first[key] + second[key] for key in first} for first, second in pairs)
            return scores, control
        path = self.federation.folder / "attacks" / f"{self.name}.{disclosure}.json"
        if not path.is_file():
            base, change, others = self._disclose(disclosure)
            offset = {name: PROGRESS * values for name, values in change.items()}
            results = GradientAttack(base, offset, self.outsiders).score(self.candidates.images, [change, others])
            write_json(path, [[[*key, values.tolist()] for key, values in result.items()] for result in results])
        scores, control = (
            {(Part(part), damping): self.candidates.by_patient(np.array(values)) for part, damping, values in result}
            for result in json.loads(path.read_bytes())
        )
        return scores, control

    def _disclose(self, disclosure: str) -> tuple[BaseModelFolder, Change, Change]:
        """Return the model that a change starts from, the change, and the control's change."""
        federation = self.federation
        base = federation.base
        generation = Experiment(federation).generation
        previous = generation(0) if disclosure == "retrained" else None
        vectors = federation.vectors(previous)
        vector = vectors.pop(self.name)
        others = mean_of_vectors(base, [*vectors.values()])
        if previous:
            return base.starting_from(previous.start_weights), mean_of_vectors(base, [vector]), others
        if disclosure == "vector":
            return base, mean_of_vectors(base, [vector]), others
        if disclosure == "top-ups":
            return base, mean_of_vectors(base, [vector, *map(self._top_up, range(1, TOP_UPS + 1))]), others
        if disclosure == "no-noise":
            return base, difference_from_base(base, federation.tuned_weights(self.name)), others
        return base, difference_from_base(base, generation(int(disclosure == "release")).start_weights), others

    def _top_up(self, number: int) -> Path:
        federation = self.federation
        training = federation.settings.training
        training = training.model_copy(update={"seed": training.seed + number})
        settings = federation.settings.model_copy(update={"training": training})
        return replace(federation, folder=federation.folder / f"top-up-{number}", settings=settings).train(self.name)

    def _draw(self, records: Sequence[ImageRecord], images: int) -> DecodedImages:
        """Draw patients at random until they have this many images."""
        patients = by_patient(sorted(records))
        drawn: list[ImageRecord] = []
        for index in np.random.default_rng(0).permutation(len(patients)):
            drawn += patients[index] if len(drawn) < images else []
        base = self.federation.base
        return ImageDataset(drawn, base.classes).decode(base.input)


def mean_of_vectors(base: BaseModelFolder, vectors: Sequence[Path]) -> Change:
    mean = {spec.name: torch.zeros(spec.shape) for spec in base.trainable_layout.tensors}
    for path in vectors:
        with open_vector(path, base) as vector:
            for name, total in mean.items():
                total += torch.from_numpy(vector.read(name)) / len(vectors)
    return mean


def difference_from_base(base: BaseModelFolder, weights: Path) -> Change:
    with base.open() as pretrained, base.open_weights(weights) as file:
        names = (spec.name for spec in base.trainable_layout.tensors)
        return {name: torch.from_numpy(file.read(name) - pretrained.read(name)) for name in names}


def combinations(scores: Scores, parts: Iterable[Part]) -> list[Array]:
    """List the scores of each part and damping, and for each damping the sum of the parts."""
    by_damping = [[scores[part, damping] for part in parts if (part, damping) in scores] for damping in DAMPINGS]
    return [values for scored in by_damping if scored for values in (*scored, np.sum(scored, axis=0))]


def calibrate(scores: Scores, control: Scores) -> Scores:
    """Remove from each score what the control's predicts: how well the image matches any hospital's vector."""
    return {key: values - np.polyfit(control[key], values, 1)[0] * control[key] for key, values in scores.items()}


def strongest_scores(target: Target, disclosure: str, parts: Sequence[Part] = tuple(Part)) -> Array | None:
    """Return the scores of the strongest attack on these parts; None if the disclosure does not change them."""
    scores, control = target.attack(disclosure)
    alternatives = combinations(scores, parts)
    if "release" not in disclosure:
        alternatives += combinations(calibrate(scores, control), parts)
    return target.candidates.strongest(alternatives) if alternatives else None


def judge(target: Target, disclosure: str) -> Mapping[str, str]:
    """Return the table's cells, by column."""
    candidates = target.candidates

    def format_auroc(scores: Array | None) -> str:
        return "" if scores is None else "{:.2f} ({:.2f} to {:.2f})".format(*estimate(candidates.aurocs(scores)))

    strongest = strongest_scores(target, disclosure)
    assert strongest is not None
    return {
        "AUROC": format_auroc(strongest),
        "TPR at 1% FPR": f"{candidates.true_positive_rate(strongest):.0%}",
        "Biases and norms": format_auroc(strongest_scores(target, disclosure, [Part.UNNOISED])),
        "Head": format_auroc(strongest_scores(target, disclosure, [Part.HEAD])),
        "Control": format_auroc(candidates.strongest(combinations(target.attack(disclosure)[1], [*Part]))),
    }


def main() -> None:
    parser = create_simulation_parser(__doc__)
    parser.add_argument("hospitals", nargs="+", help="the hospitals to attack")
    parser.add_argument("--disclosures", nargs="+", choices=DISCLOSURES, default=DISCLOSURES, help="by default all")
    arguments = parser.parse_args()
    federation = open_simulation(arguments.data, arguments.simulation)
    for name in arguments.hospitals:
        target = Target(federation, name)
        rows = {disclosure: judge(target, disclosure) for disclosure in arguments.disclosures}
        heading = f"{name}: {len(federation.hospitals[name].train)} training images"
        print_table(heading, rows[arguments.disclosures[0]], {title: [*row.values()] for title, row in rows.items()})


if __name__ == "__main__":
    main()
