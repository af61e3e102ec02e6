"""Merge data vectors into a model, without torch: theta_merged = theta + merge(tau_1, ..., tau_N).

In formulas, tau_j is the j-th hospital's vector, and theta the weights that it started from.
"""

import datavector.merge.methods  # noqa: F401  Importing the methods registers them.
from datavector.merge.engine import MergeInput as MergeInput
from datavector.merge.engine import gram_matrix as gram_matrix
from datavector.merge.engine import merge_tensors as merge_tensors
from datavector.merge.engine import merge_vector_files as merge_vector_files
from datavector.merge.registry import ConfiguredMethod as ConfiguredMethod
from datavector.merge.registry import configure_method as configure_method
from datavector.merge.registry import get_method as get_method
from datavector.merge.registry import method as method
from datavector.merge.registry import method_names as method_names
from datavector.merge.registry import noise_refusal as noise_refusal
