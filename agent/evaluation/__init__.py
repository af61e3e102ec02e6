"""Evaluation of merged models on the hospital's images. Only `evaluation_visit` and `private_visit` send results."""
