"""Evaluation of merged models on the hospital's images. Only `evaluator` and `guest_evaluator` send results."""
