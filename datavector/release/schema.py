"""The types of `release.json`. A `NotRequired` key may be absent from older releases.

The keys are a released format, except those that `RELEASED_KEYS` translates when the file is read or written. The file
is not validated against these types at run time.

The key "site" is the reference set, and "rest" pools the patients of suppressed classes.

Tests: tests/datavector/release/test_write.py, tests/datavector/release/pages/test_report.py.
"""

from typing import Any, NotRequired, TypedDict

from datavector.utils.released_keys import ReleasedKeys

RELEASED_KEYS: ReleasedKeys = {  # also of the JSON in the ONNX file's doc string
    "": {
        "hasOodDetector": "unfamiliar",
        "maxImages": "pictures",
        "multilabel": "several",
        "referenceCounts": "taughtBySite",
        "referenceImages": "siteImages",
        "similarity": "cohort",
        "trainingCounts": "taught",
    },
    "evaluation.hospitals.*.patients": {"total": "had", "training": "taught"},
    "evaluation.hospitals.*.byClass.*.points.*": {"truePositives": "found", "falsePositives": "alarms"},
}

Interval = list[float]
"""An estimate with its 95% confidence interval: [value, low, high]."""


class Rates(TypedDict):
    sensitivity: Interval
    specificity: Interval


class OperatingPoint(Rates):
    """A threshold of a class. A score at or above it is a positive prediction."""

    threshold: float


class PlattScaling(TypedDict):
    """A class's calibration. `gap` is its leave-one-hospital-out calibration error; None with too few hospitals."""

    intercept: float
    slope: float
    gap: float | None


class ClassResults(TypedDict):
    """The one-vs-rest results of a class, pooled over hospitals. A metric is None if there are too few patients."""

    patients: int  # positives
    recognised: int  # true positives of the top-1 prediction
    refused: int | None  # out-of-distribution positives; None if OOD detection was not run
    others: int  # negatives
    refusedOthers: NotRequired[int]  # out-of-distribution negatives, without those of suppressed classes
    auroc: Interval | None  # pooled, which also rewards recognising the hospital
    aurocWithin: NotRequired[Interval | None]  # ranks only pairs of one hospital's patients
    elsewhere: list[float] | None  # the prediction interval of the AUROC at a new hospital: [low, high]
    expected: float  # expected positives: the sum of all scores. Equals `patients` if calibrated on average
    calibration: NotRequired[PlattScaling | None]
    points: dict[str, OperatingPoint]
    # Present if the rates in `points` are not those of these patients: "site" if the reference set has chosen the
    # thresholds, and "earlier" if the results that have chosen them are gone.
    pointsOf: NotRequired[str]


class ThresholdCounts(TypedDict):
    truePositives: int
    falsePositives: int


class HospitalClassResults(TypedDict):
    """The results of a class at one hospital, at the release's thresholds. The counts are as in `ClassResults`."""

    patients: int | None  # None if there are none, or the count is suppressed
    others: int
    recognised: int
    refused: int | None
    auroc: NotRequired[Interval | None]
    points: dict[str, ThresholdCounts]


class PatientFlowCounts(TypedDict):
    """A hospital's patient flow. All numbers except `refused` and `counted` are rounded up."""

    total: int  # all in the agent's splits when it evaluated, which can be fewer than those with a label and consent
    training: int  # not held out, and so for training or early stopping
    heldOut: int
    leftOut: int  # held out, but excluded for a suppressed class or unreadable images
    refused: int | None  # out-of-distribution
    counted: int  # evaluated


class Metrics(TypedDict):
    """The overall metrics on one dataset. If multi-label, balanced accuracy and AUROC are means over findings."""

    images: int  # the number of patient-label pairs; an image without a patient ID counts as one
    accuracy: float
    margin: float  # the half-width of the accuracy's 95% confidence interval
    balancedAccuracy: float | None  # None with fewer than two classes
    balancedMargin: float | None
    commonest: float | None  # the accuracy of the majority-class baseline; None if multi-label
    commonestClass: int | None  # the index of the majority class
    classes: int  # classes that have patients
    auroc: Interval | None  # macro-averaged
    aurocClasses: int  # classes with enough patients to be in `auroc`
    aurocWithin: NotRequired[Interval | None]  # only for all hospitals together: the mean of the classes' `aurocWithin`
    aurocWithinClasses: NotRequired[int]
    refused: NotRequired[int | None]  # out-of-distribution patients, who are in no other metric; None if unknown
    findings: NotRequired[list[list[int]]]  # multi-label only: [negatives, positives] per finding


class ReferenceMetrics(Metrics):
    """The metrics on the held-out part of the aggregator's reference set, where each image counts as a patient."""

    points: NotRequired[list[dict[str, OperatingPoint]]]  # per class; saved here when hospitals' results replace them


class HospitalMetrics(Metrics):
    """The metrics at one hospital."""

    external: bool  # external validation: the hospital contributed nothing to the model
    patientIds: NotRequired[str]  # which images have a patient ID: "all", "some", "none" or "unknown"
    untouched: bool  # False if the evaluated images may have been used in training; see `patientIds` for patients
    patients: PatientFlowCounts | None  # None if not reported
    countsPeople: NotRequired[bool]  # otherwise `patients` of a single-label model counts patient-label pairs
    byClass: list[HospitalClassResults]
    contradicted: NotRequired[list[int]]  # classes that are clearly worse than chance; it then chooses no thresholds
    leftOutByFinding: NotRequired[bool]  # it still chooses those of the findings that are not `contradicted`
    baseline: NotRequired[dict[str, int] | None]  # its own model: the fields of `patient_counts.Baseline`
    oodNeed: NotRequired[float | None]  # see `datavector.release.ood_threshold`
    about: dict[str, str]  # the hospital's description of its images; see `datavector.release.card_fields`


class RareClassResults(TypedDict):
    """The pooled patients of suppressed classes. They count in accuracy, and as negatives of the reported classes."""

    patients: int
    recognised: int  # correctly classified
    answers: list[int]  # by predicted class; predictions of suppressed classes are omitted


class SubgroupResults(TypedDict):
    """The results of a subgroup, such as the trait "sex" with the value "female"."""

    trait: str
    value: str
    patients: int
    classes: int  # classes with enough patients to be in `auroc`
    auroc: Interval | None
    aurocWithin: NotRequired[Interval | None]
    aurocWithinClasses: NotRequired[int]


class PooledResults(TypedDict):
    """The results summed over all hospitals, or those of the reference set until a hospital has evaluated the model."""

    confusion: list[list[Any]]  # true by predicted class; if multi-label, a 2 x 2 matrix per finding, negatives first
    bins: list[list[float]]  # the reliability diagram: [patients, correct, summed confidence] per bin
    scores: list[list[list[int]]]  # per class, the score histograms of negatives and positives
    rest: RareClassResults | None
    byClass: list[ClassResults]  # per finding if multi-label
    oodThreshold: NotRequired[float]  # the detector's, if hospitals have moved it. `ood_score` is already divided by it


class Evaluation(PooledResults):
    """The evaluation results, which change whenever a hospital has evaluated the model."""

    site: ReferenceMetrics | None
    hospitals: dict[str, HospitalMetrics]
    all: Metrics | None  # pooled over hospitals
    groups: list[SubgroupResults]


class Training(TypedDict):
    """What a hospital announced to have used for a vector."""

    epochs: int
    steps: int
    learningRate: float  # at its peak
    noise: float  # as a share of each base matrix's root mean square


class VectorEntry(TypedDict):
    """A data vector that is part of the model."""

    vector: str  # its name
    hospital: str
    digest: str
    sampleCount: int  # the hospital's training images
    generation: NotRequired[int]  # omitted for generation 0
    training: NotRequired[Training]


class MergeMethod(TypedDict):
    name: str
    parameters: dict[str, float]


class HeadOrigin(TypedDict):
    """How the classifier head (the final linear layer) was obtained."""

    kind: str  # "site" if it is adapted on the reference set, and otherwise "merged"
    images: int  # the reference samples that it is adapted on


class VectorSimilarity(TypedDict):
    """The norms and pairwise cosine similarities of the newest generation's vectors, without their noise."""

    hospitals: list[str]  # the order of the other keys
    norms: list[float]
    cosine: list[list[float]]


class OodTest(TypedDict):
    """How many synthetic foreign images the out-of-distribution detector flags. With too few, it is not released."""

    images: int
    flagged: int


class Lineage(TypedDict):
    """The part of `release.json` that the aggregator supplies: how the version was built and evaluated."""

    version: str
    created: str  # RFC 3339; the only timestamp in a release
    inputs: list[VectorEntry]
    replacedInputs: NotRequired[list[VectorEntry]]  # no longer in the sum, but in a model that a hospital retrained
    inputsHash: str  # the hash from which the version's name is derived
    method: MergeMethod
    weights_sha256: str  # of the merged weights, with the adapted head
    head: HeadOrigin
    untrained: NotRequired[list[str]]  # the classes or findings that had too few examples, and are never predicted
    similarity: VectorSimilarity
    evaluation: Evaluation
    oodTest: NotRequired[OodTest]
    # Multi-label only: [negative, positive] training images by hospital and finding; 0 if unlabelled or suppressed.
    trainingCounts: NotRequired[dict[str, list[list[int]]]]


class BaseModelInfo(TypedDict):
    """The classifier that all hospitals fine-tune. `source` and `licence` are those of its pretrained weights."""

    name: str
    digest: str
    architecture: str
    source: NotRequired[str]
    licence: NotRequired[str]
    training: NotRequired[str]  # its recipe, as text


class Personalisation(TypedDict):
    """What a hospital has changed. Its `evaluation` then has only the thresholds; other keys describe the release."""

    release: str  # the version with which it is revoked
    vector: str  # SHA-256 of the vector whose network it contains; "" for none
    scores: str  # "mean", or why they are the release's
    detector: str  # "local", or why it is the release's


class ReleaseInfo(Lineage):
    """The content of `release.json`."""

    format: str
    needs: NotRequired[str]  # the DataVector version that a client needs for this format
    base: BaseModelInfo
    classes: list[str]  # in the order of the outputs
    input: dict[str, Any]  # the input specification; see `datavector.artifacts.base_model`
    opset: int
    interim: NotRequired[bool]  # the update that built the model is still running, so the thresholds may change
    personalised: NotRequired[Personalisation]
    oddsFactors: NotRequired[dict[str, float]]  # by class, what a personalised graph multiplies its odds by
    multilabel: NotRequired[bool]
    referenceCounts: NotRequired[list[tuple[int, int]]]  # like `trainingCounts`, for the reference set
    maxImages: NotRequired[int]  # case-level only: the maximum images per case; counts of images then count cases
    referenceImages: NotRequired[int]  # the size of the reference set
    software: NotRequired[dict[str, str]]  # DataVector's version at export ("model") and at rendering ("pages")
    hasOodDetector: NotRequired[bool]  # True if the graph has an out-of-distribution score
    oodLimits: NotRequired[tuple[float, float]]  # of `oodThreshold`; absent if hospitals do not set it
    parity: NotRequired[dict[str, float]]  # the fields of `datavector.release.graph.parity_probes.Parity`
    about: NotRequired[dict[str, str]]  # the operator's description of the model; see `datavector.release.card_fields`
