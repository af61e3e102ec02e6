"""Decide which tensors of fine-tuned checkpoints correspond to which tensors of their base checkpoint.

The *base* is the pretrained checkpoint, and the *models* were fine-tuned from it. Their tensor names may differ by a
*prefix*, such as `model.backbone.`, and by *wrappers* that training code inserts, such as `module.` of DataParallel.

Tests: tests/datavector/merge/test_checkpoints.py.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from datavector.artifacts.base_model import is_batchnorm_statistic
from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.checkpoints import Checkpoint, StoredTensor
from datavector.checkpoints.tensor_names import (
    TRAINING_ONLY,
    count_matches,
    describe_mismatch,
    describe_tensors,
    find_prefix,
    is_auxiliary,
    prefixes_of,
    strip_wrappers,
    top_level_module,
)
from datavector.errors import WrongLayout

# Top-level modules that torchvision, timm and transformers replace or drop for a new task.
HEAD_MODULE = re.compile(r"_?fc|(\w+_)?(classifier|heads?)|last_linear|logits|score|cls|pooler")

StateDict = Mapping[str, StoredTensor]


@dataclass(frozen=True)
class Alignment:
    """What becomes of each tensor in a merge. All names are those of the output, which follows the base.

    Attributes:
        merged: the base's tensors to which the merge method applies.
        models: for each model, its counterparts of `merged` and `pooled`.
        tied: names that share their weights with a tensor in `merged`, mapped to that tensor's name.
        copied: tensors that are not merged, such as integers.
        pooled: tensors that are averaged whatever the method: the base's BatchNorm statistics, and the head that
            replaced the base's, if all heads match.
        notes: messages for the user.
    """

    merged: StateDict
    models: Sequence[StateDict]
    tied: Mapping[str, str]
    copied: StateDict
    pooled: StateDict
    notes: Sequence[str]


@dataclass(frozen=True)
class _ModelMatch:
    """The tensors of one model, by the base's names.

    Attributes:
        counterparts: tensors that the base has too, in the same shape.
        new_head: tensors of the head that the base lacks, or has in another shape.
        replaced: names of the base's head tensors that the model replaced or dropped.
        ignored: the model's names of tensors that are not part of the network.
    """

    counterparts: StateDict
    new_head: StateDict
    replaced: Sequence[str]
    ignored: Sequence[str]


def align(base: Checkpoint, models: Sequence[Checkpoint]) -> Alignment:
    """Align fine-tuned checkpoints with their base.

    Raises:
        WrongLayout: a model differs from the base in more than its prefix, head, tied weights and auxiliary tensors.
    """
    matches = [_match_model(base, model) for model in models]
    notes = [note for checkpoint in (base, *models) for note in checkpoint.notes]
    for model, match in zip(models, matches, strict=True):
        if match.ignored:
            notes.append(f"{model.path}: ignored {describe_tensors(match.ignored)} that the base does not have")

    replaced = {name for match in matches for name in match.replaced}
    heads = [match.new_head for match in matches]
    new_head: StateDict = {}
    counterparts = [match.counterparts for match in matches]
    dropped: set[str] = set()
    if heads[0] and all(_shapes(head) == _shapes(heads[0]) for head in heads):
        new_head = heads[0]
        counterparts = [{**match.counterparts, **match.new_head} for match in matches]
        dropped = replaced | set(heads[0])
        notes.append(
            f"the models have a new head, {describe_tensors(sorted(heads[0]))}: the output has the mean of their "
            "heads, which is only valid if all models have the same classes in the same order"
        )
    elif replaced or any(heads):
        head_names = sorted(replaced.union(*heads))
        notes.append(
            f"the heads were not merged, because the models lack or differ in {describe_tensors(head_names)}: the "
            "output has the base's head, if any; train a new head before use"
        )

    merged: dict[str, StoredTensor] = {}
    tied = {}
    copied = {name: tensor for name, tensor in new_head.items() if not tensor.is_float}
    pooled = {name: tensor for name, tensor in new_head.items() if tensor.is_float}
    first_name_of: dict[tuple[StoredTensor, ...], str] = {}
    for name, tensor in base.tensors.items():
        if name in dropped:
            continue
        if not all(name in match.counterparts for match in matches):
            copied[name] = tensor
            continue
        if is_batchnorm_statistic(name):
            pooled[name] = tensor
            continue
        first_name = first_name_of.setdefault(tuple(match.counterparts[name] for match in matches), name)
        if first_name != name and _is_tied(tensor, merged[first_name]):
            # Tied weights are merged once. A random method such as DARE would otherwise give them different values.
            tied[name] = first_name
        else:
            merged[name] = tensor
    unmerged = [name for name, tensor in copied.items() if tensor.is_float and name not in replaced]
    if unmerged:
        notes.append(f"not in all models, and therefore copied from the base: {describe_tensors(unmerged)}")
    return Alignment(merged, counterparts, tied, copied, pooled, notes)


def _match_model(base: Checkpoint, model: Checkpoint) -> _ModelMatch:
    """Match one model's tensors (`actual`) to the base's (`expected`), by their names without the prefixes."""
    base_prefix, model_prefix = _find_prefixes(base, model)
    base_names = _relative_names(base, base_prefix)
    model_names = _relative_names(model, model_prefix)
    expected = {name: base.tensors[full_name] for name, full_name in base_names.items()}
    actual = {name: model.tensors[full_name] for name, full_name in model_names.items()}
    _restore_tied_weights(expected, actual)

    matching = {name for name in expected.keys() & actual.keys() if expected[name].shape == actual[name].shape}
    matching = {name for name in matching if expected[name].is_float == actual[name].is_float}
    differing = (expected.keys() | actual.keys()) - matching
    head = _find_replaced_head(expected, actual, differing)
    network_modules = {top_level_module(name) for name in expected}
    matched_tensors = {actual[name] for name in matching}
    extra = actual.keys() - expected.keys()
    duplicates = {name for name in extra if any(_is_tied(actual[name], tensor) for tensor in matched_tensors)}
    auxiliary = {name for name in extra if is_auxiliary(name, network_modules)}
    tolerated = head | duplicates | auxiliary | {name for name in differing if TRAINING_ONLY.search(name)}

    counterparts = {base_names[name]: actual[name] for name in matching if expected[name].is_float}
    mismatch = describe_mismatch(_mergeable_shapes(expected, tolerated), _mergeable_shapes(actual, tolerated))
    if (mismatch or not counterparts) and any("lora_" in name for name in extra):
        raise WrongLayout(
            f"{model.path} contains a PEFT adapter's tensors, which the base {base.path} lacks",
            remedy="save the full model with model.merge_and_unload().save_pretrained(FOLDER)",
        )
    if mismatch or not counterparts:
        raise WrongLayout(
            f"{model.path} does not match the base {base.path}: {mismatch or 'no weights in common'}",
            remedy="give the checkpoint that this model was fine-tuned from as the base, saved by the same library; "
            "only the head and the prefix of the names may differ",
        )

    new_head = {base_prefix + name: actual[name] for name in (head - duplicates) & actual.keys()}
    ignored = [model_names[name] for name in sorted(auxiliary - head - duplicates)]
    sibling_head = _find_sibling_head(model, model_prefix)
    for full_name, tensor in model.tensors.items():
        if full_name.startswith(model_prefix) or tensor in matched_tensors:
            continue
        if full_name in sibling_head:
            new_head[sibling_head[full_name]] = tensor
        else:
            ignored.append(full_name)
    replaced = [base_names[name] for name in head & expected.keys()]
    replaced += _find_sibling_head(base, base_prefix)
    return _ModelMatch(counterparts, new_head, replaced, ignored)


def _find_sibling_head(checkpoint: Checkpoint, backbone_prefix: str) -> dict[str, str]:
    """Find a head outside the backbone's prefix, such as `model.head.` beside `model.backbone.`.

    Returns:
        The full names of its tensors, mapped to their names relative to the parent that head and backbone share.
    """
    names = {}
    for full_name in checkpoint.tensors:
        if full_name.startswith(backbone_prefix):
            continue
        parent = max((prefix for prefix in prefixes_of(full_name) if backbone_prefix.startswith(prefix)), key=len)
        name = strip_wrappers(full_name.removeprefix(parent))
        if HEAD_MODULE.fullmatch(top_level_module(name)):
            names[full_name] = name
    return names


def _find_prefixes(base: Checkpoint, model: Checkpoint) -> tuple[str, str]:
    """Return the prefixes of the base and of the model under which the two have most names in common."""
    tensor_counts = Counter(prefix for name in base.tensors for prefix in prefixes_of(name))
    # The base's prefix must cover more than half of its tensors, so that it cannot select a single block.
    candidates = [prefix for prefix, count in tensor_counts.items() if 2 * count > len(base.tensors)]

    def score(prefix: str) -> tuple[int, bool]:
        matches = count_matches(model, _relative_names(base, prefix).__contains__)
        is_wrapper = not strip_wrappers(prefix)  # of equally good prefixes, "module." is better than ""
        return max(matches.values(), default=0), bool(prefix) and is_wrapper

    base_prefix = max(sorted(candidates, key=len), key=score)
    return base_prefix, find_prefix(model, _relative_names(base, base_prefix).__contains__)


def _relative_names(checkpoint: Checkpoint, prefix: str) -> dict[str, str]:
    """Map the names under a prefix, without the prefix and wrappers, to the full names."""
    return {strip_wrappers(name.removeprefix(prefix)): name for name in checkpoint.tensors if name.startswith(prefix)}


def _restore_tied_weights(expected: StateDict, actual: dict[str, StoredTensor]) -> None:
    """Add to `actual` the tied weights that it stores under only one name, as `save_pretrained` does."""
    stored_names = [name for name in expected if name in actual]
    for name, tensor in expected.items():
        if name not in actual:
            twin = next((other for other in stored_names if _is_tied(tensor, expected[other])), None)
            if twin is not None and actual[twin].shape == tensor.shape:
                actual[name] = actual[twin]


def _is_tied(first: StoredTensor, second: StoredTensor) -> bool:
    """Return True for tensors that share their storage, or are copies of one weight matrix."""
    if first == second:
        return True
    if first.shape != second.shape or len(first.shape) != 2 or not first.nbytes:
        return False
    row = _first_row(first)  # compared first, because it is cheap to read
    is_constant = np.ptp(row) == 0  # layers that are initialised with zeros are equal without being tied
    return not is_constant and np.array_equal(row, _first_row(second)) and np.array_equal(first.read(), second.read())


def _first_row(matrix: StoredTensor) -> FloatArray:
    row: FloatArray = np.empty(matrix.shape[1], dtype=FLOAT)
    matrix.read_slice(row, 0)
    return row


def _find_replaced_head(expected: StateDict, actual: StateDict, differing: set[str]) -> set[str]:
    """Return the differing tensors that belong to a replaced head. A layer counts only if all its tensors differ."""
    intact_layers = {_layer_of(name) for name in (expected.keys() | actual.keys()) - differing}
    candidates = {name for name in differing if _layer_of(name) not in intact_layers}
    head = {name for name in candidates if _is_in_head_module(name)}
    # A head of any other name is recognised as the only layer whose number of outputs changed.
    resized = candidates & expected.keys() & actual.keys()
    if len(resized) == 2 and not head:
        layer = _layer_of(min(resized))
        has_same_inputs = all(expected[name].shape[1:] == actual[name].shape[1:] for name in resized)
        if resized == {f"{layer}.weight", f"{layer}.bias"} and has_same_inputs:
            return resized
    return head


def _is_in_head_module(name: str) -> bool:
    """Return True for `fc.weight` and for `model.fc.1.weight`, but not for the `fc` of a numbered block."""
    for module in name.split(".")[:-1]:
        if HEAD_MODULE.fullmatch(module):
            return True
        if module.isdigit():
            break
    return False


def _layer_of(name: str) -> str:
    return name.rpartition(".")[0]


def _is_mergeable(name: str, tensor: StoredTensor) -> bool:
    return tensor.is_float and not is_batchnorm_statistic(name)


def _shapes(tensors: StateDict) -> dict[str, tuple[int, ...]]:
    return {name: tensor.shape for name, tensor in tensors.items()}


def _mergeable_shapes(tensors: StateDict, excluded: set[str]) -> dict[str, tuple[int, ...]]:
    return {
        name: tensor.shape for name, tensor in tensors.items() if _is_mergeable(name, tensor) and name not in excluded
    }
