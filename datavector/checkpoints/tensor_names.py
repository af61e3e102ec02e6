"""Match the tensor names of a checkpoint to those of a network, across wrappers, prefixes and extra keys."""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from datavector.checkpoints.loader import Checkpoint
from datavector.errors import ArtifactError
from datavector.utils.console import format_count, format_list

# Inserted, at any depth, by (Distributed)DataParallel, torch.compile, FSDP and activation checkpointing.
WRAPPER_MODULES = frozenset({"module", "_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"})
EMA_PREFIX = re.compile(r"(^|[._])(ema|swa|averaged)[._]", re.IGNORECASE)
# Tensors that only training uses.
TRAINING_ONLY = re.compile(r"(^|[._])(criterion|loss|metrics?|class_weights?|pos_weight|n_averaged|mask_token)([._]|$)")
# Learned tokens and embeddings, such as register tokens, change the features even though no layer owns them.
# Those of a masked autoencoder's decoder do not.
INPUT_PARAMETER = re.compile(r"^(?!decoder[._]).*(token|tokens|embed|embedding|embeddings)$")
MAX_NAMES_SHOWN = 3

Shape = tuple[int, ...]


def strip_wrappers(name: str) -> str:
    """Remove WRAPPER_MODULES from a dotted name."""
    return ".".join(part for part in name.split(".") if part not in WRAPPER_MODULES)


def top_level_module(name: str) -> str:
    return name.partition(".")[0]


def prefixes_of(name: str) -> Iterator[str]:
    """Yield "", "a." and "a.b." for the name "a.b.c"."""
    yield ""
    for dot in re.finditer(r"\.", name):
        yield name[: dot.end()]


def count_matches(checkpoint: Checkpoint, is_expected: Callable[[str], bool]) -> Counter[str]:
    """Count, for each prefix, the tensors whose name is an expected one once the prefix and wrappers are removed."""
    matches: Counter[str] = Counter()
    for name in checkpoint.tensors:
        for prefix in prefixes_of(name):
            remainder = name.removeprefix(prefix)
            if top_level_module(remainder) not in WRAPPER_MODULES and is_expected(strip_wrappers(remainder)):
                matches[prefix] += 1
    return matches


def find_prefix(checkpoint: Checkpoint, is_expected: Callable[[str], bool]) -> str:
    """Return the prefix, such as "model.backbone.", under which the checkpoint has most of the expected tensors.

    The trained weights are preferred to their EMA copy.

    Raises:
        ArtifactError: the checkpoint has several such networks, for example a student and a teacher.
    """
    matches = count_matches(checkpoint, is_expected)
    if not matches:
        return ""
    best_count = max(matches.values())
    best = sorted(prefix for prefix, count in matches.items() if count == best_count)
    best = [prefix for prefix in best if not EMA_PREFIX.search(prefix)] or best
    # With one or two matches nothing fits, and the caller reports that. Equal tensors are one module under two names.
    if best[0] == "" or best_count <= 2 or len({_tensors_under(checkpoint, prefix) for prefix in best}) == 1:
        return best[0]
    keys = [f"{checkpoint.key}.{prefix}".strip(".") for prefix in best]
    raise ArtifactError(
        f"{checkpoint.path} has several networks that fit: {format_list(keys)}",
        remedy=f"choose one, for example {checkpoint.path}#{keys[0]}",
    )


def _tensors_under(checkpoint: Checkpoint, prefix: str) -> frozenset[object]:
    return frozenset(tensor for name, tensor in checkpoint.tensors.items() if name.startswith(prefix))


def is_auxiliary(name: str, network_modules: Collection[str]) -> bool:
    """Return True if a tensor that the network lacks can be ignored, such as the class weights of a loss.

    A tensor inside one of the network's top-level modules cannot: it indicates a deeper or different architecture.
    """
    if TRAINING_ONLY.search(name):
        return True
    return top_level_module(name) not in network_modules and not INPUT_PARAMETER.search(name)


def describe_tensors(names: Sequence[str]) -> str:
    """Return a text such as "5 tensors (a, b, c and 2 more)"."""
    return f"{format_count(len(names), 'tensor')} ({format_list(names, MAX_NAMES_SHOWN)})"


def describe_mismatch(expected: Mapping[str, Shape], actual: Mapping[str, Shape]) -> str:
    """Describe the missing, unexpected and differently shaped tensors; return "" if there are none."""
    missing = [name for name in expected if name not in actual]
    unexpected = [name for name in actual if name not in expected]
    reshaped = [
        f"{name} is {list(actual[name])} instead of {list(shape)}"
        for name, shape in expected.items()
        if actual.get(name, shape) != shape
    ]
    problems = {"missing": missing, "unexpected": unexpected, "wrong shape": reshaped}
    return "; ".join(f"{problem}: {describe_tensors(names)}" for problem, names in problems.items() if names)
