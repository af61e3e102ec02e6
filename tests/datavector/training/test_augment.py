"""Batched data augmentation."""

import numpy as np
import pytest
import torch
from torchvision.transforms.v2 import InterpolationMode, functional

from datavector.artifacts.training_recipe import Augmentation
from datavector.training.augment import NUM_AUGMENTATION_PARAMS, augment_batch, sample_augmentation_params
from tests.datavector.training.samples import noisy_colours

IMAGES = noisy_colours(6, 1).images
MILD = Augmentation(degrees=10, shift=0.05, zoom=1, zoom_spread=0.05, light=0.1)


@pytest.mark.parametrize(("mirror", "corners"), [("none", {0}), ("left-right", {0, 1}), ("both", {0, 1, 2, 3})])
def test_augmentation_flips_only_along_allowed_axes(mirror, corners):
    image = torch.full((1, 3, 32, 32), 100, dtype=torch.uint8)
    image[:, :, 4:14, 4:14] = 250  # a bright square in the top left quadrant
    augmented = augment_batch(
        image.expand(40, -1, -1, -1), sample_augmentation_params(0, 0, range(40)), mirror, Augmentation()
    )[:, 0]
    quadrants = [augmented[:, top : top + 16, left : left + 16].mean(dim=(1, 2)) for top in (0, 16) for left in (0, 16)]
    assert set(torch.stack(quadrants).argmax(dim=0).tolist()) == corners


def test_augmentation_matches_torchvision_affine_and_scales_brightness():
    """The reference is torchvision, applied to one image at a time on the CPU."""
    params = sample_augmentation_params(3, 1, range(len(IMAGES)))
    size = IMAGES.shape[-1]
    params[:, 4:] = 0
    expected = [
        functional.affine(
            image.float(),
            angle=10 * angle,
            scale=1 + 0.05 * scale,
            translate=[0.05 * size * right, 0.05 * size * down],
            shear=[0, 0],
            interpolation=InterpolationMode.BILINEAR,
        )
        for image, (angle, scale, right, down, *_) in zip(IMAGES, params.tolist(), strict=True)
    ]
    difference = augment_batch(IMAGES, params, "both", MILD) - torch.stack(expected)
    assert difference[..., 6:-6, 6:-6].abs().max() < 0.01, "only the borders differ, which torchvision fills with black"
    brightness_params = torch.zeros((len(IMAGES), NUM_AUGMENTATION_PARAMS))
    brightness_params[:, 4] = 1
    np.testing.assert_allclose(
        augment_batch(IMAGES, brightness_params, "both", MILD), (IMAGES * 1.1).clamp(max=255), rtol=1e-5
    )


def test_augmentation_depends_only_on_seed_epoch_and_image_index():
    assert torch.equal(sample_augmentation_params(1, 2, [5, 3])[1], sample_augmentation_params(1, 2, [3])[0])
    assert (
        len(
            {
                tuple(row)
                for key in ((1, 2), (1, 3), (2, 2))
                for row in sample_augmentation_params(*key, [3, 4]).tolist()
            }
        )
        == 6
    )
    torch.testing.assert_close(
        augment_batch(IMAGES, torch.zeros((len(IMAGES), NUM_AUGMENTATION_PARAMS)), "both", MILD), IMAGES.float()
    )


def test_augmentation_adds_no_black_borders():
    grey = torch.full((40, 3, 32, 32), 100, dtype=torch.uint8)
    params = sample_augmentation_params(0, 0, range(40))
    assert augment_batch(grey, params, "none", Augmentation()).min() >= 84.9
