"""Small timm models with random weights, and their checkpoints in other layouts."""

import timm
import torch

IMAGES = torch.randn(2, 3, 32, 32, generator=torch.Generator().manual_seed(0))


def random_model(name, **arguments):
    """Create a timm model in which no tensor has a neutral value."""
    torch.manual_seed(0)
    model = timm.create_model(name, **arguments).eval().requires_grad_(False)
    for parameter in model.parameters():
        parameter += 0.05 * torch.randn_like(parameter)
    return model


def as_transformers_vit(model):
    """Rename a timm ViT's tensors as transformers saves a ViTForImageClassification."""
    renames = {
        "cls_token": "embeddings.cls_token",
        "pos_embed": "embeddings.position_embeddings",
        "patch_embed.proj": "embeddings.patch_embeddings.projection",
        "blocks": "encoder.layer",
        "norm.": "layernorm.",
        "norm1": "layernorm_before",
        "norm2": "layernorm_after",
        "attn.proj": "attention.output.dense",
        "mlp.fc1": "intermediate.dense",
        "mlp.fc2": "output.dense",
    }
    state = {"classifier.weight": torch.ones(5, 64), "vit.pooler.dense.weight": torch.ones(64, 64)}
    for name, tensor in model.state_dict().items():
        for old, new in renames.items():
            name = name.replace(old, new)
        if "qkv" not in name:
            state[f"vit.{name}"] = tensor
            continue
        for part, chunk in zip(("query", "key", "value"), tensor.chunk(3), strict=True):
            state[f"vit.{name}".replace("attn.qkv", f"attention.attention.{part}")] = chunk.clone()
    return state
