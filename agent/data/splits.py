"""Splits a hospital's images into training, validation (to select the epoch) and test (to evaluate releases)."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from agent.catalogue.roles import find_roles, group_by_patient
from agent.catalogue.tables import Catalogue, Role
from agent.catalogue_file import Inventory, read_catalogue, read_history, require_exclusions, update_catalogue
from agent.settings import AgentSettings, Data
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import Input
from datavector.artifacts.training_recipe import Recipe
from datavector.data import ImageDataset, ImageRecord, sufficient_test_fraction, trainable_classes
from datavector.data.image_identity import KnownFiles, short_digest
from datavector.data.linked_patients import join_patients, restore_patients, without_leaks
from datavector.utils.console import format_count
from datavector.utils.paths import is_dir, is_file


def is_evaluation_only(settings: AgentSettings) -> bool:
    """Whether the hospital only evaluates models: training is disabled, and its state folder has no trained vector."""
    return not (settings.training.enabled or is_file(StateFolder(settings.state).vector))


def all_for_testing(images: ImageDataset) -> ImageDataset:
    """Put every image into the test split."""
    return replace(images, records=[replace(record, split="test") for record in images.records])


def is_test_split_independent(records: Sequence[ImageRecord]) -> bool:
    """Whether no patient is in both the test split and another."""
    training_patients = {record.patient_id for record in records if record.patient_id and record.split != "test"}
    return not any(record.split == "test" and record.patient_id in training_patients for record in records)


def digest_held_out(records: Sequence[ImageRecord]) -> str:
    """Return a digest of the pixels and labels on which releases may be evaluated."""
    held_out = (record for record in records if record.split != "train")
    return short_digest(*sorted(short_digest(*record.pixels, *record.labels) for record in held_out))


def take_inventory(
    images: ImageDataset, input: Input, state: StateFolder, folder: Path, files: KnownFiles | None = None
) -> Inventory:
    """Apply the catalogue to an index, as the agent would, for a command that saves nothing."""
    catalogue = read_catalogue(state)
    require_exclusions(state, catalogue)
    files = files or KnownFiles.load(state.known_files, read_only=True)
    return update_catalogue(state, catalogue, images.identified(input, files), files, folder)


def without_untrained(images: ImageDataset, min_patients: int) -> ImageDataset:
    """Leave out the training and validation patients who have no label that a training uses, unless that is all."""
    training = images.subset("train", "val")
    classes = trainable_classes(training, min_patients)
    unused = {record.patient for record in training}
    unused -= {record.patient for record in training if not classes.isdisjoint(record.labels)}
    if not (unused and classes):
        return images
    records = [record for record in images if record.split == "test" or record.patient not in unused]
    return replace(images, records=records)


def has_trained(state: StateFolder) -> bool:
    """Whether a training has begun here, or in the folder from whose backup this one is restored."""
    return is_dir(state.training) or bool(read_history(state).trained and is_file(state.test_split_marker))


def assign_splits(
    images: ImageDataset, settings: AgentSettings, recipe: Recipe | None, catalogue: Catalogue
) -> ImageDataset:
    """Assign each image to a split, by the agent's settings. If the hospital only evaluates, all are test images."""
    if is_evaluation_only(settings):
        return all_for_testing(images)
    state = StateFolder(settings.state)
    return split_for_training(images, settings.require_data(), settings.training.seed, recipe, state, catalogue)


def split_for_training(
    images: ImageDataset,
    data: Data,
    seed: int,
    recipe: Recipe | None,
    state: StateFolder | None = None,
    catalogue: Catalogue | None = None,
) -> ImageDataset:
    """Assign the images to the training, validation and test splits.

    A patient who was trained on earlier is never chosen for testing. An earlier test patient stays in the test split,
    unless the hospital defines that split itself or sets `data.test` to 0, or all of the patient's images are copies of
    training or validation images. Test patients who are linked to another split's are left out.

    Args:
        images: the images, which must already have their pixel digests.
        recipe: the base model's training settings; None assumes those that a new base model would get.
        state, catalogue: the agent's, if there is one. The catalogue must be up to date with the images.
    """
    catalogue = catalogue or Catalogue()
    history = catalogue.history
    roles = find_roles(catalogue, images, data.folder)
    trained = {record.image_refs[0] for record in images if roles[record.patient] > Role.HELD_OUT}
    held_out = {record.image_refs[0] for record in images if roles[record.patient] is Role.HELD_OUT}
    images = without_leaks(images)  # first, so that the agent chooses a test split if none of the hospital's is left

    def was_trained_on(record: ImageRecord) -> bool:
        return record.image_refs[0] in trained

    # A patient who was trained on must not be used for testing. If the hospital has since marked all of that patient's
    # images as "test", leave the patient out of all splits.
    # `record.group` is the patient ID. A record without one counts as a patient of its own.
    moved = {record.group or record for record in images.subset("test") if was_trained_on(record)}
    moved -= {record.group for record in images.subset("train", "val")}
    usable = replace(images, records=[record for record in images if (record.group or record) not in moved])
    if moved:
        unused = format_count(len(images) - len(usable), images.classes.unit)
        note = f"Not used: {unused} marked test, of patients whom this agent has trained on before."
        usable = replace(usable, notes=[*usable.notes, note])
    joined = join_patients(usable, by_headers=history.joins_by_headers) if history.joins_patients else usable
    trains_on_validation = recipe is None or recipe.trains_on_validation
    assigned = joined.with_splits(
        validation=data.validation,
        seed=seed,
        test=choose_test_fraction(joined, data, recipe, state),
        was_trained_on=was_trained_on,
        train_on_validation=trains_on_validation,
    )
    assigned = restore_patients(assigned, usable)
    agent_chooses_test_split = data.test > 0 and not len(images.subset("test"))
    # The hospital has defined its own test split, or wants none. So earlier test patients need not stay test patients.
    if not agent_chooses_test_split:
        return without_leaks(assigned)
    # Put the earlier test images (`held_out`) back into the test split. Otherwise some would move into training as the
    # dataset grows.
    records = [replace(record, split="test") if record.image_refs[0] in held_out else record for record in assigned]
    # They may have become too few to be chosen again. They are a test split all the same, which replaces validation.
    if trains_on_validation and any(record.split == "test" for record in records):
        records = [replace(record, split="train") if record.split == "val" else record for record in records]
    return without_leaks(replace(assigned, records=sorted(_with_twins_in_training(records))))


def _with_twins_in_training(records: Sequence[ImageRecord]) -> Iterator[ImageRecord]:
    """Move a test patient into the training split if all of that patient's images duplicate training images.

    Such a patient may be a training patient who was exported under a second ID.
    """
    trained = {pixels for record in records if record.split != "test" for pixels in record.pixels}
    for patient in group_by_patient(records).values():
        is_twin = all(record.split == "test" and record.pixels and trained >= {*record.pixels} for record in patient)
        yield from (replace(record, split="train") if is_twin else record for record in patient)


def choose_test_fraction(images: ImageDataset, data: Data, recipe: Recipe | None, state: StateFolder | None) -> float:
    """Return the fraction of patients to hold out for testing: the smallest that is enough, and at most `data.test`.

    Do not go below the fraction that the hospital held out at its first training, or test patients would move into
    training. If `recipe.trains_on_validation` is False, use all of `data.test`.

    Return 0 if the hospital has trained, but has recorded no test split. Holding patients out now would force it to
    train again.
    """
    first_fraction = 0.0
    if state is not None and has_trained(state):
        try:
            first_fraction = float(state.test_split_marker.read_bytes())
        except FileNotFoundError:
            return 0.0
        except ValueError:  # the fraction is not known
            return data.test
    if recipe is not None and not recipe.trains_on_validation:
        return data.test
    return min(data.test, max(first_fraction, sufficient_test_fraction(images.records, data.test)))
