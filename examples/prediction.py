"""Classify images with the simulation's model: `python examples/prediction.py IMAGE...`."""

import sys

import datavector

release = datavector.load_release("simulation/release", unsigned=True)  # for an aggregator's release: ca="ca.crt"
for result in release.classify(sys.argv[1:]):
    if result["status"] == "classified":
        top = result["classes"][0]
        decision = top.get("no_decision_reason", top["decision"])
        print(f"{result['file']}: {top['label']} ({top['probability']:.2f}), {decision}")
    else:
        print(f"{result['file']}: {result.get('error', 'out of distribution')}")
