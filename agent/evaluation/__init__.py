"""Evaluation of merged models on the hospital's images. Only `evaluator` sends results."""
