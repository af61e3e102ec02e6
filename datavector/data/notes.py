"""Notes with a second version that names nobody, such as those on the files that a prediction leaves out."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

from datavector.utils.names import display_name


class Note(str):
    """A message, such as what was left out of a case, in two versions for two audiences.

    The string value is `detail`, so a list of notes is also the list of strings that JSON output has as `left_out`.

    Args:
        summary: the version for a log, or for everyone who may open the study in the PACS. It never contains any part
            of a cell, file name or folder name, because those often contain a patient's name.
        detail: the version for the user who supplied the files, as pieces of text and the files that it mentions.
            Defaults to the summary.
    """

    summary: str
    _pieces: Sequence[str | Path]

    def __new__(cls, summary: str, *, detail: Sequence[str | Path] = ()) -> Self:
        pieces = tuple(detail) or (summary,)
        text = "".join(display_name(piece) if isinstance(piece, Path) else piece for piece in pieces)
        note = super().__new__(cls, text)
        note.summary = summary
        note._pieces = pieces
        return note

    @property
    def detail(self) -> str:
        """The full sentence, which may name files."""
        return str(self)

    def with_file_names(self, names: Mapping[Path, str]) -> Note:
        """Return the same note, with the files in its detail called by `names`."""
        pieces = [names.get(piece, piece) if isinstance(piece, Path) else piece for piece in self._pieces]
        return Note(self.summary, detail=pieces)


def summary_of(text: str) -> str:
    """Return the summary of a `Note`, and any other text as it is."""
    return text.summary if isinstance(text, Note) else text
