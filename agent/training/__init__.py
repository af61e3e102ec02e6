"""The agent's compute steps: preflight checks, fine-tuning, retraining, and evaluation visits."""
