"""Patient-level evaluation: confusion matrices, ROC curves and calibration, from results that can be summed."""
