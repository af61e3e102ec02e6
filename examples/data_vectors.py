"""The method of arXiv 2408.13038 in plain PyTorch, without a server: `python examples/data_vectors.py`.

The images are synthetic, and each class has a bright row of its own. The pretrained model has seen few of them.
"""

from copy import deepcopy

import torch
from torch import nn

import datavector

CLASSES = 4
SIZE = 8


def draw_images(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    labels = torch.arange(count) % CLASSES
    images = torch.randn(count, 1, SIZE, SIZE)
    images[torch.arange(count), 0, labels] += 1
    return images, labels


def train(start: nn.Module, images: torch.Tensor, labels: torch.Tensor) -> nn.Module:
    model = deepcopy(start)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(30):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
    return model


torch.manual_seed(0)
network = nn.Sequential(nn.Flatten(), nn.Linear(SIZE * SIZE, 64), nn.ReLU(), nn.Linear(64, CLASSES))
pretrained = train(network, *draw_images(8))

# Each hospital fine-tunes on its own images, and shares only tau = theta_ft - theta_pre.
fine_tuned = {hospital: train(pretrained, *draw_images(40)) for hospital in ("north", "south", "west")}
vectors = [datavector.compute_vector(pretrained.state_dict(), model.state_dict()) for model in fine_tuned.values()]

# The aggregator computes theta = theta_pre + the sum of all tau, and exports it.
merged_vector = datavector.merge_vectors(vectors, method="sum")
merged = deepcopy(pretrained).eval()
merged.load_state_dict(datavector.apply_vector(pretrained.state_dict(), merged_vector))
torch.onnx.export(merged, (torch.zeros(1, 1, SIZE, SIZE),), "merged.onnx", external_data=False, verbose=False)
print("wrote merged.onnx")

test_images, test_labels = draw_images(2000)
for name, model in {"pretrained": pretrained, **fine_tuned, "merged": merged}.items():
    is_correct = model(test_images).argmax(dim=1) == test_labels
    print(f"{name}: {is_correct.float().mean():.0%} accurate")
