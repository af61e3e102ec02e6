"""Training at a hospital: preflight checks, fine-tuning and retraining."""
