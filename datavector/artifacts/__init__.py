"""File formats: base models, data vectors, and the aggregator's reference set.

Reading and writing them needs no torch. `datavector.backbones` turns a base model into a torch network,
`datavector.merge` merges vectors, and `datavector.release` publishes merged models.
"""
