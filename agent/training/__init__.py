"""The agent's compute steps: preflight checks, fine-tuning, retraining, and local evaluation of merged models."""
