"""Merge methods, one per module.

To add a method, write a module with a function decorated with `@method(name)`, and import it here. The first paragraph
of the module's docstring is shown by `datavector merge --methods`.

Tests: tests/datavector/merge/test_methods.py, tests/datavector/merge/test_determinism.py.
"""

from datavector.merge.methods import dare as dare
from datavector.merge.methods import geometric_median as geometric_median
from datavector.merge.methods import iso_c as iso_c
from datavector.merge.methods import krum as krum
from datavector.merge.methods import mean as mean
from datavector.merge.methods import median as median
from datavector.merge.methods import model_stock as model_stock
from datavector.merge.methods import rescaled_mean as rescaled_mean
from datavector.merge.methods import scaled_sum as scaled_sum
from datavector.merge.methods import sum as sum
from datavector.merge.methods import ties as ties
from datavector.merge.methods import trimmed_mean as trimmed_mean
from datavector.merge.methods import weighted_mean as weighted_mean
