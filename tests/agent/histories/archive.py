"""A hospital's images. Each has its number as its colour, so that a test knows it from its pixels under any name."""

from itertools import count

from PIL import Image

CLASSES = ("melanoma", "nevus")
SIZE = 42


def numbers_in(pixels) -> frozenset[int]:
    """The numbers of decoded images, shape (images, 3, size, size)."""
    return frozenset(pixels[:, 0, 0, 0].tolist())


class Archive:
    """Class folders, with or without a manifest that has a column `consent`.

    Attributes:
        files: by number.
        excluded: the numbers of all patients who have objected.
    """

    def __init__(self, folder, *, has_manifest):
        self.folder = folder
        self.manifest = folder / "manifest.csv" if has_manifest else None
        self.files = {}
        self.excluded = set()
        self.is_away = False
        self._without_row = set()
        self._numbers = count()
        self._names = count()
        for label in CLASSES:
            (folder / label).mkdir(parents=True)
        self.add(60)

    @property
    def consenting(self) -> list[int]:
        return sorted(self.files.keys() - self.excluded)

    def add(self, images):
        for _ in range(images):
            number = next(self._numbers)
            self.files[number] = self._new_path(CLASSES[number % 2])
            Image.new("RGB", (SIZE, SIZE), (number, 200 * (number % 2), 90)).save(self.files[number])
        self._write_manifest()

    def exclude(self, number, *, deletes_row):
        self.excluded.add(number)
        if not self.manifest:
            self.files.pop(number).unlink()
        elif deletes_row:
            self._without_row.add(number)
        self._write_manifest()

    def exclude_and_renumber(self, number):
        """Give the objector's file name to another patient, as an export that numbers its files does."""
        self.excluded.add(number)
        path = self.files.pop(number)
        heir = max(other for other in self.consenting if self.files[other].parent == path.parent)
        self.files[heir] = self.files[heir].replace(path)
        self._write_manifest()

    def move(self, number, *, relabels):
        index = CLASSES.index(self.files[number].parent.name)
        self.files[number] = self.files[number].rename(self._new_path(CLASSES[index ^ relabels]))
        self._write_manifest()

    def go_away(self):
        """Lose the manifest, or else the drive with one class."""
        self.is_away = True
        (self.manifest or self.folder / CLASSES[0]).rename(self.folder.with_name("away"))

    def come_back(self):
        if self.is_away:
            self.folder.with_name("away").rename(self.manifest or self.folder / CLASSES[0])
        self.is_away = False

    def _new_path(self, label):
        return self.folder / label / f"{next(self._names):03}.png"

    def _write_manifest(self):
        rows = [
            f"{path.relative_to(self.folder)},{path.parent.name},p{number},{'no' if number in self.excluded else 'yes'}"
            for number, path in self.files.items()
            if number not in self._without_row
        ]
        if self.manifest:
            self.manifest.write_text("\n".join(["file,label,patient,consent", *rows]))
