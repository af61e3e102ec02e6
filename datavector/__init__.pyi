# The public API for type checkers. At run time, __init__.py imports each name on first use.

from datavector.api.release import Release as Release
from datavector.api.release import load_release as load_release
from datavector.api.vectors import apply_vector as apply_vector
from datavector.api.vectors import compute_vector as compute_vector
from datavector.api.vectors import merge_vectors as merge_vectors
from datavector.errors import DataVectorError as DataVectorError
from datavector.evaluation.roc import Estimate as Estimate
from datavector.inference.result_types import ClassificationResult as ClassificationResult
from datavector.inference.standalone_onnx import export_release as export_release
from datavector.merge.checkpoints import MergeResult as MergeResult
from datavector.merge.checkpoints import merge_checkpoints as merge_checkpoints
from datavector_trials.simulation.api import simulate as simulate
from datavector_trials.simulation.report.results import Row as Row
from datavector_trials.simulation.report.results import SimulationResult as SimulationResult

__version__: str
