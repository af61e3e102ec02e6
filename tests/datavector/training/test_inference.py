import pytest
import torch

from datavector.backbones.factory import build_model, preprocess
from datavector.base_creation.create_base import create_base
from datavector.training.inference import run_inference
from tests.datavector.training.samples import CLASSES, SIZE


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """A shallow network. A deep one with random weights would amplify rounding errors."""
    folder = tmp_path_factory.mktemp("base")
    return create_base(folder, architecture="timm/test_resnet", weights="random", classes=CLASSES, size=SIZE)


@pytest.fixture(scope="module")
def network(base):
    return build_model(base)


def test_inference_logits_equal_head_applied_to_features(network, base, train_set):
    outputs = run_inference(network, base, train_set.images, batch_size=7)
    assert outputs.features.shape == (len(train_set), base.features)
    with torch.no_grad():
        expected = network(preprocess(train_set.images, base.input))
        torch.testing.assert_close(network.get_submodule(base.head)(outputs.features), outputs.logits)
    assert expected.std(0).min() > 1e-3
    torch.testing.assert_close(outputs.logits, expected, rtol=0, atol=1e-5)
    assert not any(layer._forward_pre_hooks for layer in network.modules())


def test_inference_on_no_images_returns_empty_outputs(network, base, val_set):
    outputs = run_inference(network, base, val_set.images[:0])
    assert (outputs.logits.shape, outputs.features.shape) == ((0, 3), (0, base.features))


def test_batches_that_exceed_the_memory_are_halved(base, train_set):
    network = build_model(base)
    expected = run_inference(network, base, train_set.images)

    def limit_memory(_network, _inputs, logits):
        if len(logits) > 3:
            raise torch.OutOfMemoryError("CUDA out of memory")

    network.register_forward_hook(limit_memory)
    outputs = run_inference(network, base, train_set.images)
    torch.testing.assert_close(vars(outputs), vars(expected), atol=1e-4, rtol=1e-4)
