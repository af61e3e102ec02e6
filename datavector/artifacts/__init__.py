"""File formats: base models, data vectors, the aggregator's reference set, and third-party checkpoints.

Reading and writing them needs no torch. `datavector.backbones` turns a base model into a torch network,
`datavector.merge` merges vectors, and `datavector.release` publishes merged models.
"""
