"""A hospital's *personalised model*: a release with scores, thresholds and a detector for that hospital's patients.

`fitting` runs the release and the own network on the hospital's images. From their outputs, `detector` and `choice`
fit the model, and `cross_validation` evaluates it. `write` saves it as a release folder.
"""
