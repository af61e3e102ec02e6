"""The last layer of a merged network: solved from the site's images, then with the sums of hospitals that came by."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from aggregator.control.policy_state import FEWEST_VISITS
from aggregator.pipeline.reference_set import Site
from aggregator.pipeline.screening import contradicting_site
from aggregator.resources.version import HeadReport
from datavector.artifacts.base_model import WEIGHTS, BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.training_recipe import Recipe
from datavector.artifacts.vector import open_vector
from datavector.evaluation.classification import balanced_accuracy, spread
from datavector.evaluation.patient_counts import Counts
from datavector.head.linear import Layer, apart
from datavector.head.private_statistics import Frame, Guests, weigh_guests
from datavector.head.ridge import (
    FeatureSums,
    add_directions,
    add_sums,
    choose_directions,
    count_directions,
    solvable,
    weigh_sums,
)
from datavector.labels import count_images

# How strongly a solved layer is drawn to the one before, as `solve_head` takes it.
FIRST_STRENGTH = 20.0  # of the layer from the site's images, drawn to the merged one
OF_CASES_STRENGTH = 3.0  # in place of the recipe's `head_ridge`, with which balanced accuracy is 4 points lower
PASSES = 2  # of solving the first layer where labels are of cases: what counts of a case depends on the layer before
# The share of the previous layer's answers at the centre of the features that a solved layer keeps. The site's images
# may come from other cameras, and have another centre than hospitals' images. Nothing is kept where all blocks were
# trained: the merge moves the features' centre, so that the merged layer's biases are wrong.
KEPT = 0.5
NOBODY = Guests()


@dataclass(frozen=True, eq=False)
class Solved:
    """The last layer of a version.

    Attributes:
        head: the layer's tensors by name; empty if the network has no single linear last layer, and stays as merged.
        directions: those in which hospitals sum the features, shape (directions, features); no rows if there can be no
            sums.
        site: the counted answers on the site's held-out images; None without images.
        every: the same on all of its images, those that taught included. It only compares models with each other.
        features: what the layer takes for all of its images, shape (images, features).
        frame: in which guests sum features; None if there can be no sums of theirs.
    """

    head: Mapping[str, FloatArray]
    directions: FloatArray
    report: HeadReport
    site: Counts | None
    every: Counts | None
    features: FloatArray | None = None
    frame: Frame | None = None


def solve(
    base: BaseModel,
    weights: Path,
    vectors: Sequence[Path],
    images: Sequence[int],
    visits: Mapping[str, FeatureSums],
    directions: FloatArray | None = None,
    guests: Guests = NOBODY,
) -> Solved:
    """Solves the last layer: from the site's images, then with the sums of the hospitals that came by.

    Args:
        weights: of the merged network, with the pooled statistics.
        vectors: the files of hospitals' vectors.
        images: the number of each hospital's images in the classes that it tells of, as `count_images` has it.
        visits: the sums of each hospital, in the directions of this network, by name.
        directions: those of this network, if they were chosen before.
        guests: their sums, likewise. They only count beside those of hospitals.
    """
    if not base.head:
        note = "the network's last layer is not linear, or there are several"
        nothing = np.empty((0, 0), dtype=np.float32)
        return Solved({}, nothing, HeadReport(kind="merged", note=note), None, None)
    merged = MergedNetwork.find(base, weights)
    layer, report = merged.solve_from_site()
    own, classes = merged.site, apart(base.classes)
    if directions is None:
        count = count_directions(images, len(classes) - len(classes) // classes.softmax_size)
        heads = [head.weight for head in trained_heads(base, vectors)]
        directions = choose_directions(layer.weight, heads, count, classes.softmax_size)
        if own and len(directions):
            directions = add_directions(directions, own.teaching.features, images)
    frame = guests.frame
    if own and frame is None and len(directions):
        frame = Frame.find(*own.teaching.by_label(layer, directions))
    site = own.held_out.answers(layer) if own else None
    if visits:
        better, told = merged.solve_from_visits(layer, report, directions, visits, guests)
        better = own.teaching.level(better) if own and classes.is_case_level else better
        after = own.held_out.answers(better) if own else None
        loss = balanced_accuracy(site.confusion) - balanced_accuracy(after.confusion) if site and after else 0.0
        if (
            site and loss > 2 * spread(site.confusion, base.classes.softmax_size)[1]
        ):  # chance and other cameras explain less
            note = f"hospitals' sums are left out: they cost {loss:.0%} of balanced accuracy on the site's images"
            report = report.model_copy(update={"note": note})
        else:
            layer, report, site = better, told, after
    every, features = (own.every.answers(layer), own.every.features) if own else (None, None)
    return Solved(layer.tensors(base), directions, report, site, every, features, frame)


@dataclass(frozen=True, eq=False)
class MergedNetwork:
    """A merged network, before its last layer is solved.

    Attributes:
        layer: the last layer as merged.
        site: the site's images, as the network sees them; None if there are none.
        kept: as `solve_head` takes it.
        recipe: the base model's.
    """

    layer: Layer
    site: Site | None
    kept: float
    recipe: Recipe

    @classmethod
    def find(cls, base: BaseModel, weights: Path) -> MergedNetwork:
        with base.open_tuned(weights) as file:
            layer = Layer.read(file, base)
        return cls(layer, Site.find(base, weights), KEPT if base.caches_tokens else 0.0, base.recipe)

    def solve_from_site(self) -> tuple[Layer, HeadReport]:
        """The last layer from the site's images, or the merged one if they do not suffice.

        That of a model of cases may stay as merged, too, if it does better on the site's cases.
        """
        layer, site, classes = self.layer, self.site, self.layer.classes
        report = HeadReport(kind="merged", note="the site has no labelled images of several classes")
        if site is None:
            return layer, report
        for _ in range(PASSES if classes.is_case_level else 1):
            if solvable(sums := site.teaching.sum(layer), apart(classes).softmax_size):
                layer = self.layer.solved(sums, strength=FIRST_STRENGTH, kept=self.kept)
                report = HeadReport(kind="site", images=len(site.teaching.labels))
        if classes.is_case_level:
            layer, before = site.teaching.level(layer), site.teaching.level(self.layer)
            if site.teaching.reached(before) > site.teaching.reached(layer):
                return before, HeadReport(kind="merged", note="it does better on the site's cases than a solved one")
        return layer, report

    def solve_from_visits(
        self,
        first: Layer,
        report: HeadReport,
        directions: FloatArray,
        visits: Mapping[str, FeatureSums],
        guests: Guests,
    ) -> tuple[Layer, HeadReport]:
        """The last layer from the sums of hospitals and the site, or the first one if those sums do not suffice.

        Hospitals whose sums contradict the site's images are left out.

        Args:
            first, report: as `solve_from_site` returns them.
        """
        site, classes, small = self.site, apart(first.classes), first.turned(directions.T)
        contradicting, own, weighed = dict[str, str](), list[FeatureSums](), dict[str, FeatureSums]()
        if site:
            seen = site.every.by_label(first, directions)
            contradicting = contradicting_site(
                small.weight, *seen, visits, classes, sampling_error=self.recipe.refits_head
            )
            # Without the site's own sums accuracy on skin was 4 points lower.
            own = [site.teaching.sum(first, directions)]
        honest = {name: sums for name, sums in visits.items() if name not in contradicting}
        enough = len(honest) >= FEWEST_VISITS
        if site and enough and guests.frame:
            weighed, noise = weigh_guests(guests, add_sums([*honest.values(), *own]), classes.softmax_size)
            contradicting |= contradicting_site(small.weight, *seen, weighed, classes, noise)
            weighed = {name: sums for name, sums in weighed.items() if name not in contradicting}
        note = "; ".join(f"the sums of {name} are left out: {reason}" for name, reason in contradicting.items())
        places = weigh_sums([*honest.values(), *weighed.values(), *own], classes.softmax_size) if enough else []
        if not places or not solvable(pooled := add_sums(places), classes.softmax_size):
            return first, report.model_copy(update={"note": note or "hospitals' sums are of one class only"})
        strength = OF_CASES_STRENGTH if classes.is_case_level else self.recipe.head_ridge
        layer = small.solved(pooled, strength=strength, kept=self.kept).turned(directions)
        # The site's part is the last one, and has no name.
        shares = [round(float(each.counts.sum() / pooled.counts.sum()), 3) for each in places]
        found = HeadReport(
            kind="hospitals",
            hospitals=dict(zip(honest, shares, strict=False)),
            guests=dict(zip(weighed, shares[len(honest) :], strict=False)),
            images=sum(count_images(sums.counts, classes.softmax_size) for sums in honest.values()),
            note=note,
        )
        return layer, found


def ask_merged(base: BaseModel, weights: Path) -> Counts:
    """The answers of a merged network to the site's images, of which there must be some, with the first last layer."""
    merged = MergedNetwork.find(base, weights)
    assert merged.site  # noqa: S101
    return merged.site.every.answers(merged.solve_from_site()[0])


def ask_start(base: BaseModel) -> Counts:
    """The answers of the network that training starts from to the site's images, of which there must be some."""
    weights = base.start or base.path / WEIGHTS
    site = Site.find(base, weights)
    assert site  # noqa: S101
    with base.open_tuned(weights) as start:
        return site.every.answers(Layer.read(start, base))


def trained_heads(base: BaseModel, vectors: Sequence[Path]) -> list[Layer]:
    """The base model's head with each hospital's change, also where a hospital began from a merged network."""
    heads = []
    with base.open() as pretrained:
        shared = Layer.read(pretrained, base)
    for path in vectors:
        with open_vector(path, base) as difference:
            change = Layer.read(difference, base)
        heads.append(Layer(shared.weight + change.weight, shared.bias + change.bias, base.classes))
    return heads
