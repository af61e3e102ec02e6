"""How much more a release reveals with one recipe than with another, to the strongest of `attacks`.

    python -m bench.privacy.release_leak DATA --output RESULTS knee-sizes-0 --size 70 --recipes default 800-steps

That attack matches gradients, with a pool. Here it scores all candidates instead of a sample, and the gains over the
first recipe have paired intervals. Scores are saved, so a second run only prints them.
"""

from __future__ import annotations

import numpy as np

from bench.common.runs import create_runs_parser, open_runs
from bench.common.tables import print_table
from bench.models.recipes import RECIPES, with_recipe
from bench.privacy.attacks import disclosed_vectors, gradient_scores
from bench.privacy.membership import Array, Target
from datavector.apps.simulation.experiment import Experiment
from datavector.apps.simulation.inputs.hospital import concatenate
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE
from datavector.utils.fs import atomic_write


def score_candidates(target: Target, *, is_control: bool) -> Array:
    path = target.federation.folder / f"{target.name}.{'control' if is_control else 'release'}.scores.npy"
    if not path.is_file():
        release, control = disclosed_vectors(target)["the release"]
        images = concatenate([target.members, *target.non_members])
        scores = gradient_scores(target, control if is_control else release, images)
        with atomic_write(path) as file:
            np.save(file, scores)
    return np.asarray(np.load(path))


def main() -> None:
    parser = create_runs_parser(__doc__)
    parser.add_argument("--recipes", nargs="+", choices=RECIPES, required=True, help="see bench.models.recipes")
    parser.add_argument("--hospitals", nargs="+", help="the hospitals to attack; by default all")
    parser.add_argument("--control", action="store_true", help="attack a release without the hospital's vector")
    arguments = parser.parse_args()
    for run in open_runs(arguments):
        for name in arguments.hospitals or run.federation.hospitals:
            scores = []
            rows = {}
            for recipe in arguments.recipes:
                federation = with_recipe(run.federation, recipe)
                target = Target(run, Experiment(federation), name)
                candidates = target.candidates(federation.base.path / BASE_WEIGHTS_FILE)
                scores.append(score_candidates(target, is_control=arguments.control))
                result = target.judge(scores[-1], candidates)
                rows[recipe] = [
                    str(federation.schedule(federation.hospitals[name]).total_steps),
                    "{:.3f} ({:.3f} to {:.3f})".format(*result.overall),
                    f"{result.true_positive_rate:.2f}",
                    "{:+.3f} ({:+.3f} to {:+.3f})".format(*target.gain(scores[-1], scores[0], candidates)),
                ]
            heading = f"{run.name}, {name}: {len(target.members)} members among {len(candidates.labels)} candidates"
            print_table(heading, ("Steps", "AUROC", "TPR at 1% FPR", "Gain"), rows)


if __name__ == "__main__":
    main()
