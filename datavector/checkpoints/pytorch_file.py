"""Read a file of `torch.save` with `torch.load(weights_only=True)`, which executes none of its code.

That loader rejects a whole file for one `argparse.Namespace` or NumPy value beside the weights. So the classes and
functions that it does not know are replaced by *stand-ins*, which only hold data. Nothing is imported for them.
"""

import pickletools
import zipfile
from collections import OrderedDict
from pathlib import Path
from typing import Any

import torch
from torch.serialization import get_unsafe_globals_in_checkpoint, safe_globals

from datavector.checkpoints.locate import ACCEPTED_PATHS
from datavector.errors import ArtifactError


class _Attributes(dict[str, Any]):
    """The `__dict__` of a stand-in. It discards a pickled state that is no mapping, such as a NumPy array's."""

    def update(self, state: Any) -> None:  # type: ignore[override]
        if isinstance(state, dict):
            super().update(state)


class _StandIn:
    """Takes the place of any class or function.

    A value, such as an enum's member or a path, becomes an empty instance, which can be a key. Anything else becomes an
    OrderedDict, because torch gives both items and attributes to that type, but no items to its subclasses.
    """

    def __new__(cls, *arguments: Any) -> Any:
        if arguments and isinstance(arguments[0], str | int):
            return super().__new__(cls)
        stand_in: OrderedDict[Any, Any] = OrderedDict()
        stand_in.__dict__ = _Attributes()
        return stand_in

    def __setstate__(self, _: Any) -> None:
        """Discard a value's state."""


_SPECIAL_STAND_INS = {
    "collections.deque": lambda *_: [],  # the file appends to the result
    "builtins.getattr": lambda *_: _StandIn,  # the file may call the result, as a class method
}


def read_pytorch_file(path: Path, *, is_zip: bool) -> Any:
    """Return the object that was saved in a file, with its tensors on the CPU. Damage may raise any exception.

    Args:
        is_zip: the file has the format of PyTorch 1.6 and later. Its tensors are mapped into memory, not read.
    """
    can_map = False
    if is_zip:
        with zipfile.ZipFile(path) as archive:
            members = archive.infolist()
        member_names = {member.filename.partition("/")[2] for member in members}
        if "data.pkl" not in member_names:
            raise ArtifactError(f"{path} is a zip archive, but not from torch.save", remedy=ACCEPTED_PATHS)
        if "constants.pkl" in member_names:
            raise ArtifactError(
                f"{path} is a TorchScript program, not a checkpoint",
                remedy="if you trust it, save its weights with torch.save(torch.jit.load(FILE).state_dict(), NEW_FILE)",
            )
        # torch would map compressed bytes as if they were weights, and takes a path's suffix for its format.
        is_compressed = any(member.compress_type != zipfile.ZIP_STORED for member in members)
        can_map = not is_compressed and path.suffix != ".safetensors"
    names = get_unsafe_globals_in_checkpoint(path) if is_zip else _list_legacy_globals(path)
    stand_ins: list[Any] = [(_SPECIAL_STAND_INS.get(name, _StandIn), name) for name in names]
    with safe_globals(stand_ins), path.open("rb") as file:
        return torch.load(path if can_map else file, map_location="cpu", weights_only=True, mmap=can_map)


def _list_legacy_globals(path: Path) -> set[str]:
    """Name the classes and functions in a file from before PyTorch 1.6. The saved object is its fourth pickle."""
    with path.open("rb") as file:
        instructions = (instruction for _ in range(4) for instruction in pickletools.genops(file))
        names = {str(argument) for opcode, argument, _ in instructions if opcode.name == "GLOBAL"}
    return {name.replace(" ", ".").replace("__builtin__.", "builtins.") for name in names}
