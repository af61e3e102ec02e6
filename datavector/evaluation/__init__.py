"""Patient-level evaluation: confusion matrices, ROC curves and calibration, from results that can be summed.

There are three estimators of the AUROC and its interval, because their callers have different data:

- `roc` serves releases and `datavector evaluate`. It needs only score histograms, which hospitals can share.
- `paired` compares models within one hospital, on each patient's exact score (DeLong's test).
- `bootstrap` serves simulations and benchmarks. It scores every image, and resamples patients.

The first two average a patient's scores, so the third gives other figures where a patient has several images.
"""
