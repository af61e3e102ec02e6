"""The pipeline from data vectors to a release. `aggregator.job` runs the steps of `builder.VersionBuilder` in order.

A *vector* (data vector) is a hospital's fine-tuned weights minus the weights that it started from. A *version* is one
merged model.
"""
