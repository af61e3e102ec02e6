"""Unpickle a PyTorch checkpoint without importing or calling anything that it names.

A pickle can only run code that `find_class` hands to it (https://docs.python.org/3/library/pickle.html#restricting-
globals). Here `find_class` imports nothing: torch's tensor constructors become functions that record where the data is,
and every other global becomes an inert `Placeholder`. `torch.load(weights_only=True)` is equally strict, but rejects
the whole file for one `argparse.Namespace` or OmegaConf object beside the weights.
"""

import pickle
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import IO, Any, ClassVar

from datavector.checkpoints.stored_tensor import DTYPES

STORAGE_DTYPES = {
    "DoubleStorage": "F64",
    "FloatStorage": "F32",
    "HalfStorage": "F16",
    "BFloat16Storage": "BF16",
    "ComplexFloatStorage": "C64",
    "LongStorage": "I64",
    "IntStorage": "I32",
    "ShortStorage": "I16",
    "CharStorage": "I8",
    "ByteStorage": "U8",
    "BoolStorage": "BOOL",
    "UntypedStorage": "U8",
}
TORCH_DTYPES = {f"torch.{dtype.name}": code for code, dtype in DTYPES.items()}


class Placeholder:
    """An inert stand-in for an object of any class, or for the result of any function.

    Attributes:
        global_name: the class or function that the pickle named, such as "argparse.Namespace".
        args: the arguments of the call.
        state: the object's pickled attributes.
        entries: its items, if it was a mapping.
    """

    global_name: ClassVar[str] = ""
    args: tuple[Any, ...]
    state: Any
    entries: dict[Any, Any]

    def __new__(cls, *args: Any, **_: Any) -> Placeholder:  # pickle does not always call __init__
        placeholder = super().__new__(cls)
        placeholder.args = args
        placeholder.state = None
        placeholder.entries = {}
        return placeholder

    def __setstate__(self, state: Any) -> None:
        self.state = state

    def __setitem__(self, key: Any, value: Any) -> None:
        self.entries[key] = value

    def __call__(self, *_: Any) -> Placeholder:
        return Placeholder()

    def append(self, _: Any) -> None:
        """Discard an element of a list subclass."""

    def extend(self, _: Any) -> None:
        """Discard elements of a list subclass."""


@dataclass(frozen=True)
class StorageRef:
    """A reference to a torch storage.

    Attributes:
        key: the storage's name in the file.
        dtype: a key of DTYPES; None for an unsupported type, such as a quantised one.
        start: index of the first element, if this is a view of the storage.
    """

    key: str
    dtype: str | None
    start: int = 0


@dataclass(frozen=True)
class PickledTensor:
    """A strided view of a storage. `start` and `strides` count elements."""

    storage: StorageRef
    start: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]


def storage_dtype(storage_class: type[Placeholder]) -> str | None:
    """Return the dtype of a pickled storage class, such as torch.FloatStorage; None if it is unsupported."""
    return STORAGE_DTYPES.get(storage_class.global_name.rpartition(".")[2])


def _rebuild_tensor(storage: StorageRef, start: int, shape: Sequence[int], strides: Sequence[int], *_: Any) -> Any:
    return PickledTensor(storage, start, tuple(shape), tuple(strides))


def _rebuild_tensor_v3(storage: StorageRef, *args: Any) -> Any:
    """Rebuild a tensor of a newer dtype, whose storage is untyped."""
    start, shape, strides, _requires_grad, _hooks, dtype = args[:6]
    return _rebuild_tensor(replace(storage, dtype=TORCH_DTYPES.get(dtype.global_name)), start, shape, strides)


def _rebuild_parameter(tensor: Any, *_: Any) -> Any:
    return tensor


def _rebuild_subclass(rebuild: Callable[..., Any], _subclass: Any, args: Sequence[Any], _state: Any) -> Any:
    return rebuild(*args)  # `rebuild` came from `find_class`, too


CONSTRUCTORS: dict[str, Callable[..., Any]] = {
    "collections.OrderedDict": OrderedDict,
    "torch.Size": tuple,
    "torch._utils._rebuild_tensor": _rebuild_tensor,
    "torch._utils._rebuild_tensor_v2": _rebuild_tensor,
    "torch._utils._rebuild_tensor_v3": _rebuild_tensor_v3,
    "torch._utils._rebuild_parameter": _rebuild_parameter,
    "torch._utils._rebuild_parameter_with_state": _rebuild_parameter,
    "torch.nn.parameter.Parameter": _rebuild_parameter,
    "torch._tensor._rebuild_from_type_v2": _rebuild_subclass,
}


class InertUnpickler(pickle.Unpickler):  # noqa: S301  see the module docstring
    """An unpickler that yields only built-in containers, `PickledTensor`s and `Placeholder`s.

    Args:
        tensors_by_id: the tensors of a file in the tar format, to which its pickle refers by number.

    Attributes:
        storages: the storages that the pickle referred to, by key.
    """

    def __init__(self, file: IO[bytes], tensors_by_id: dict[int, PickledTensor] | None = None) -> None:
        super().__init__(file, encoding="utf-8", errors="replace")  # for strings from Python 2
        self.storages: dict[str, StorageRef] = {}
        self._tensors_by_id = tensors_by_id or {}

    def find_class(self, module: str, name: str) -> Any:
        # Always return a new object: a pickle can set attributes on whatever it is given.
        global_name = f"{module}.{name}"
        if global_name in CONSTRUCTORS:
            return lambda *args: CONSTRUCTORS[global_name](*args)  # noqa: PLW0108
        return type("Placeholder", (Placeholder,), {"global_name": global_name})

    def persistent_load(self, saved_id: Any) -> Any:
        if not isinstance(saved_id, tuple):
            return self._tensors_by_id[int(saved_id)]
        if saved_id[0] == "module":  # before PyTorch 1.6, a module's class was saved with its source code
            return saved_id[1]
        _, storage_class, key, _device, _length, *view = saved_id
        storage = StorageRef(str(key), storage_dtype(storage_class))
        self.storages[storage.key] = storage
        if view and view[0] is not None:
            _view_key, start, _view_length = view[0]
            return replace(storage, start=start)
        return storage
