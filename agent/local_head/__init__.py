"""The local head: a second head on a release's backbone, fitted on the hospital's own images, and never sent.

The personalised model has superseded it. `fitting` runs during an evaluation, `export` writes a head beside a fetched
release, and `files` finds and erases them. `datavector.inference.local_head` has the format, which servers read.

It has nothing to do with the layers that a vector leaves out: see `datavector.artifacts.local_layers`.
"""
