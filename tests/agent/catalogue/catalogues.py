"""Catalogues that follow records without a consent check."""

from pathlib import Path

from agent.catalogue.export import Export
from agent.catalogue.roles import record_role
from agent.catalogue.tables import Catalogue, Role
from agent.catalogue_file import editing_catalogue, read_catalogue
from datavector.data import ImageDataset
from datavector.data.image_identity import KnownFiles


def follow(catalogue: Catalogue, records) -> Export:
    """Update the catalogue with records that have no files."""
    export = Export.__new__(Export)
    export.has_one_colour = lambda _: False
    export.__init__(catalogue, ImageDataset([*records]), KnownFiles())
    return export


def record_training(catalogue: Catalogue, images: ImageDataset, folder: Path = Path()) -> Catalogue:
    follow(catalogue, images)
    record_role(catalogue, images.subset("train", "val").records, Role.TRAINED, folder)
    record_role(catalogue, images.subset("test").records, Role.HELD_OUT, folder)
    return catalogue


def read_roster(state):
    return read_catalogue(state).roster


def note(state, **changes) -> None:
    """Change a state folder's history."""
    with editing_catalogue(state) as catalogue:
        catalogue.note(**changes)
