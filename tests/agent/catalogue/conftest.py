import numpy as np
import pytest
from PIL import Image

from agent.catalogue.database import deserialize, serialize
from agent.catalogue.tables import Catalogue, Exclusion
from agent.catalogue_file import update_catalogue
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.data import ImageDataset
from datavector.data.image_identity import ANY_INPUT, KnownFiles
from datavector.labels import Classes

BLANK = 0


class Hospital:
    """Real exports of numbered images, and a catalogue that is stored and read again for each."""

    def __init__(self, folder) -> None:
        self.folder = folder
        self.catalogue = Catalogue()
        self.inventory = None

    def export(self, rows, **settings) -> set[tuple[str, int]]:
        """Return the rows that are used. Each is (ID, image or None, cells for `consent` and `withdrawn`)."""
        lines = ["file,label,patient,consent,withdrawn"]
        for position, (patient, number, *cells) in enumerate(rows):
            file = f"{position}-{number}.png"
            if number is not None:
                pixels = np.random.default_rng(number).integers(256, size=(8, 8), dtype=np.uint8) * (number != BLANK)
                Image.fromarray(pixels).save(self.folder / file)
            consent, withdrawn, *_ = *(cells or ["yes"]), ""
            lines.append(",".join([*([file, "a"] if number is not None else ["", ""]), patient, consent, withdrawn]))
        (self.folder / "manifest.csv").write_text("\n".join(lines))
        data = Data(path=self.folder, **{"consent": {"consent": "yes", "withdrawn": "|no"}} | settings)
        files = KnownFiles()
        listed = ImageDataset.read(self.folder, data.manifest_options(Classes("ab"))).identified(ANY_INPUT, files)
        self.catalogue = deserialize(serialize(self.catalogue))
        self.inventory = update_catalogue(StateFolder(self.folder / "none"), self.catalogue, listed, files, self.folder)
        return {(record.group, int(record.path.stem.partition("-")[2])) for record in self.inventory.usable}

    def erase(self, patient: str) -> None:
        id = self.catalogue.digest(patient)
        self.catalogue.exclusions.append(Exclusion("a", frozenset({id}), frozenset(self.catalogue.patients_of(id))))


@pytest.fixture
def hospital(tmp_path) -> Hospital:
    return Hospital(tmp_path)
