"""Load, align and write third-party checkpoints, for `datavector base create` and `datavector merge`.

`load_checkpoint` accepts safetensors and PyTorch files, sharded checkpoints and `save_pretrained` folders. It never
executes code from a file. Only PyTorch files need torch.
"""

from datavector.checkpoints.loader import Checkpoint, load_checkpoint
from datavector.checkpoints.locate import CHECKPOINT_SUFFIXES, find_checkpoint_file, split_key
from datavector.checkpoints.stored_tensor import DTYPES, StoredTensor

__all__ = [
    "CHECKPOINT_SUFFIXES",
    "DTYPES",
    "Checkpoint",
    "StoredTensor",
    "find_checkpoint_file",
    "load_checkpoint",
    "split_key",
]
