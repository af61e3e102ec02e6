"""Patient-level evaluation: confusion matrices, ROC curves and calibration.

`table.evaluate` computes every figure for which the exact scores are at hand: in a hospital's reports, in a simulation
and in the demo. `gain` says which differences are clear. Only score histograms leave a hospital, so the figures of a
release come from `roc`.
"""
