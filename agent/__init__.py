"""The agent: the federated learning client that runs at a hospital.

It fine-tunes on local images, uploads the weight delta (a "data vector"), and evaluates the merged models.
"""
