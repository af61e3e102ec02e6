"""Classify images with the simulation's model: `python examples/prediction.py IMAGE...`."""

import sys

import datavector

release = datavector.load_release("simulation/release")  # for an aggregator's release, add ca="ca.crt"
for prediction in release.predict(sys.argv[1:]):
    if "error" in prediction:
        print(prediction["error"])
    elif prediction["unfamiliar"]:
        print(f"{prediction['image']}: out of distribution")
    else:
        print(f"{prediction['image']}: {prediction['label']} ({prediction['probability']:.2f})")
