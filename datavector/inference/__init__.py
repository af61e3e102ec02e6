"""Predictions with a release: from image files to probabilities, decisions and heat maps."""
