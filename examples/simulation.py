"""Measure what federated learning gains: `python examples/simulation.py north/ south/`.

Each folder is a hospital, with a subfolder for each class.
"""

import sys

import datavector

result = datavector.simulate(sys.argv[1:], rows="alone,merged", generations=0, output="simulation")
print(result)

best_hospital = result.best_hospital("balanced_accuracy")
if result.merged and best_hospital:
    gain, low, high = result.merged.difference(best_hospital, "balanced_accuracy")
    print(f"Gain over {best_hospital.model}: {100 * gain:+.1f} points ({100 * low:+.1f} to {100 * high:+.1f})")
