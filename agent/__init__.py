"""The hospital's agent: fine-tunes on local images, uploads the data vector, and evaluates the merged models."""
