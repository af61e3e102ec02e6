from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PatientIds(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PATIENT_IDS_UNKNOWN: _ClassVar[PatientIds]
    PATIENT_IDS_NONE: _ClassVar[PatientIds]
    PATIENT_IDS_SOME: _ClassVar[PatientIds]
    PATIENT_IDS_ALL: _ClassVar[PatientIds]
PATIENT_IDS_UNKNOWN: PatientIds
PATIENT_IDS_NONE: PatientIds
PATIENT_IDS_SOME: PatientIds
PATIENT_IDS_ALL: PatientIds

class Part(_message.Message):
    __slots__ = ("method", "call", "message", "refusal", "held")
    METHOD_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    method: str
    call: str
    message: bytes
    refusal: Refusal
    held: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, method: _Optional[str] = ..., call: _Optional[str] = ..., message: _Optional[bytes] = ..., refusal: _Optional[_Union[Refusal, _Mapping]] = ..., held: _Optional[_Iterable[str]] = ...) -> None: ...

class Refusal(_message.Message):
    __slots__ = ("kind", "message", "remedy")
    KIND_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    kind: str
    message: str
    remedy: str
    def __init__(self, kind: _Optional[str] = ..., message: _Optional[str] = ..., remedy: _Optional[str] = ...) -> None: ...

class FileInfo(_message.Message):
    __slots__ = ("name", "size", "sha256")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    name: str
    size: int
    sha256: str
    def __init__(self, name: _Optional[str] = ..., size: _Optional[int] = ..., sha256: _Optional[str] = ...) -> None: ...

class DescribeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeReply(_message.Message):
    __slots__ = ("hospital", "policies")
    HOSPITAL_FIELD_NUMBER: _ClassVar[int]
    POLICIES_FIELD_NUMBER: _ClassVar[int]
    hospital: str
    policies: _containers.RepeatedCompositeFieldContainer[PolicyInfo]
    def __init__(self, hospital: _Optional[str] = ..., policies: _Optional[_Iterable[_Union[PolicyInfo, _Mapping]]] = ...) -> None: ...

class PolicyInfo(_message.Message):
    __slots__ = ("name", "base_digest", "base_files", "waiting_for", "ready_version", "last_sequence", "next_update", "last_vector", "account")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    BASE_FILES_FIELD_NUMBER: _ClassVar[int]
    WAITING_FOR_FIELD_NUMBER: _ClassVar[int]
    READY_VERSION_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    NEXT_UPDATE_FIELD_NUMBER: _ClassVar[int]
    LAST_VECTOR_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    name: str
    base_digest: str
    base_files: _containers.RepeatedCompositeFieldContainer[FileInfo]
    waiting_for: str
    ready_version: str
    last_sequence: int
    next_update: NextUpdate
    last_vector: VectorInfo
    account: Account
    def __init__(self, name: _Optional[str] = ..., base_digest: _Optional[str] = ..., base_files: _Optional[_Iterable[_Union[FileInfo, _Mapping]]] = ..., waiting_for: _Optional[str] = ..., ready_version: _Optional[str] = ..., last_sequence: _Optional[int] = ..., next_update: _Optional[_Union[NextUpdate, _Mapping]] = ..., last_vector: _Optional[_Union[VectorInfo, _Mapping]] = ..., account: _Optional[_Union[Account, _Mapping]] = ...) -> None: ...

class NextUpdate(_message.Message):
    __slots__ = ("number", "new_images_wait", "is_paced", "not_before")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    NEW_IMAGES_WAIT_FIELD_NUMBER: _ClassVar[int]
    IS_PACED_FIELD_NUMBER: _ClassVar[int]
    NOT_BEFORE_FIELD_NUMBER: _ClassVar[int]
    number: int
    new_images_wait: bool
    is_paced: bool
    not_before: int
    def __init__(self, number: _Optional[int] = ..., new_images_wait: _Optional[bool] = ..., is_paced: _Optional[bool] = ..., not_before: _Optional[int] = ...) -> None: ...

class FetchRequest(_message.Message):
    __slots__ = ("base_digest", "visit", "release", "file", "offset", "sha256")
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    VISIT_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    base_digest: str
    visit: str
    release: str
    file: str
    offset: int
    sha256: str
    def __init__(self, base_digest: _Optional[str] = ..., visit: _Optional[str] = ..., release: _Optional[str] = ..., file: _Optional[str] = ..., offset: _Optional[int] = ..., sha256: _Optional[str] = ...) -> None: ...

class Chunk(_message.Message):
    __slots__ = ("data",)
    DATA_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    def __init__(self, data: _Optional[bytes] = ...) -> None: ...

class VectorInfo(_message.Message):
    __slots__ = ("base_digest", "sha256", "size", "sequence", "sample_count", "class_counts", "start", "generation", "top_up_of", "training", "sent_before")
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_COUNT_FIELD_NUMBER: _ClassVar[int]
    CLASS_COUNTS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    TOP_UP_OF_FIELD_NUMBER: _ClassVar[int]
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    SENT_BEFORE_FIELD_NUMBER: _ClassVar[int]
    base_digest: str
    sha256: str
    size: int
    sequence: int
    sample_count: int
    class_counts: _containers.RepeatedScalarFieldContainer[int]
    start: str
    generation: int
    top_up_of: int
    training: Training
    sent_before: bool
    def __init__(self, base_digest: _Optional[str] = ..., sha256: _Optional[str] = ..., size: _Optional[int] = ..., sequence: _Optional[int] = ..., sample_count: _Optional[int] = ..., class_counts: _Optional[_Iterable[int]] = ..., start: _Optional[str] = ..., generation: _Optional[int] = ..., top_up_of: _Optional[int] = ..., training: _Optional[_Union[Training, _Mapping]] = ..., sent_before: _Optional[bool] = ...) -> None: ...

class Training(_message.Message):
    __slots__ = ("epochs", "steps", "learning_rate", "noise")
    EPOCHS_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    LEARNING_RATE_FIELD_NUMBER: _ClassVar[int]
    NOISE_FIELD_NUMBER: _ClassVar[int]
    epochs: int
    steps: int
    learning_rate: float
    noise: float
    def __init__(self, epochs: _Optional[int] = ..., steps: _Optional[int] = ..., learning_rate: _Optional[float] = ..., noise: _Optional[float] = ...) -> None: ...

class BeginUploadReply(_message.Message):
    __slots__ = ("offset", "committed", "vector")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    VECTOR_FIELD_NUMBER: _ClassVar[int]
    offset: int
    committed: bool
    vector: str
    def __init__(self, offset: _Optional[int] = ..., committed: _Optional[bool] = ..., vector: _Optional[str] = ...) -> None: ...

class UploadRequest(_message.Message):
    __slots__ = ("open", "chunk", "final")
    OPEN_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    FINAL_FIELD_NUMBER: _ClassVar[int]
    open: UploadOpen
    chunk: bytes
    final: UploadFinal
    def __init__(self, open: _Optional[_Union[UploadOpen, _Mapping]] = ..., chunk: _Optional[bytes] = ..., final: _Optional[_Union[UploadFinal, _Mapping]] = ...) -> None: ...

class UploadOpen(_message.Message):
    __slots__ = ("vector", "offset")
    VECTOR_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    vector: VectorInfo
    offset: int
    def __init__(self, vector: _Optional[_Union[VectorInfo, _Mapping]] = ..., offset: _Optional[int] = ...) -> None: ...

class UploadFinal(_message.Message):
    __slots__ = ("size", "sha256")
    SIZE_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    size: int
    sha256: str
    def __init__(self, size: _Optional[int] = ..., sha256: _Optional[str] = ...) -> None: ...

class UploadReply(_message.Message):
    __slots__ = ("vector",)
    VECTOR_FIELD_NUMBER: _ClassVar[int]
    vector: str
    def __init__(self, vector: _Optional[str] = ...) -> None: ...

class WithdrawRequest(_message.Message):
    __slots__ = ("base_digest", "reason", "sent", "only_sent", "preview", "results", "base_digests", "erasures", "sends_replacement", "withdrawals", "rejoins")
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SENT_FIELD_NUMBER: _ClassVar[int]
    ONLY_SENT_FIELD_NUMBER: _ClassVar[int]
    PREVIEW_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    BASE_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    ERASURES_FIELD_NUMBER: _ClassVar[int]
    SENDS_REPLACEMENT_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWALS_FIELD_NUMBER: _ClassVar[int]
    REJOINS_FIELD_NUMBER: _ClassVar[int]
    base_digest: str
    reason: str
    sent: _containers.RepeatedCompositeFieldContainer[SentVector]
    only_sent: bool
    preview: bool
    results: _containers.RepeatedScalarFieldContainer[str]
    base_digests: _containers.RepeatedScalarFieldContainer[str]
    erasures: _containers.RepeatedCompositeFieldContainer[Erasure]
    sends_replacement: bool
    withdrawals: _containers.RepeatedCompositeFieldContainer[WithdrawalName]
    rejoins: _containers.RepeatedCompositeFieldContainer[WithdrawalName]
    def __init__(self, base_digest: _Optional[str] = ..., reason: _Optional[str] = ..., sent: _Optional[_Iterable[_Union[SentVector, _Mapping]]] = ..., only_sent: _Optional[bool] = ..., preview: _Optional[bool] = ..., results: _Optional[_Iterable[str]] = ..., base_digests: _Optional[_Iterable[str]] = ..., erasures: _Optional[_Iterable[_Union[Erasure, _Mapping]]] = ..., sends_replacement: _Optional[bool] = ..., withdrawals: _Optional[_Iterable[_Union[WithdrawalName, _Mapping]]] = ..., rejoins: _Optional[_Iterable[_Union[WithdrawalName, _Mapping]]] = ...) -> None: ...

class WithdrawalName(_message.Message):
    __slots__ = ("name", "base_digest")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    name: str
    base_digest: str
    def __init__(self, name: _Optional[str] = ..., base_digest: _Optional[str] = ...) -> None: ...

class Erasure(_message.Message):
    __slots__ = ("name", "requested", "deadline", "within", "base_digests", "vectors", "results", "withdrawn", "revoked_versions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    WITHIN_FIELD_NUMBER: _ClassVar[int]
    BASE_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    VECTORS_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWN_FIELD_NUMBER: _ClassVar[int]
    REVOKED_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    requested: int
    deadline: int
    within: int
    base_digests: _containers.RepeatedScalarFieldContainer[str]
    vectors: _containers.RepeatedCompositeFieldContainer[SentVector]
    results: _containers.RepeatedScalarFieldContainer[str]
    withdrawn: int
    revoked_versions: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., requested: _Optional[int] = ..., deadline: _Optional[int] = ..., within: _Optional[int] = ..., base_digests: _Optional[_Iterable[str]] = ..., vectors: _Optional[_Iterable[_Union[SentVector, _Mapping]]] = ..., results: _Optional[_Iterable[str]] = ..., withdrawn: _Optional[int] = ..., revoked_versions: _Optional[_Iterable[str]] = ...) -> None: ...

class Account(_message.Message):
    __slots__ = ("erasures", "vectors", "results", "base_digests", "restored", "now", "earlier_erasures", "withdrawals", "rejoins", "withdrawn", "withdrawn_results")
    ERASURES_FIELD_NUMBER: _ClassVar[int]
    VECTORS_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    BASE_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    NOW_FIELD_NUMBER: _ClassVar[int]
    EARLIER_ERASURES_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWALS_FIELD_NUMBER: _ClassVar[int]
    REJOINS_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWN_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWN_RESULTS_FIELD_NUMBER: _ClassVar[int]
    erasures: _containers.RepeatedCompositeFieldContainer[Erasure]
    vectors: _containers.RepeatedCompositeFieldContainer[SentVector]
    results: _containers.RepeatedCompositeFieldContainer[SentResults]
    base_digests: _containers.RepeatedScalarFieldContainer[str]
    restored: int
    now: int
    earlier_erasures: FileInfo
    withdrawals: _containers.RepeatedCompositeFieldContainer[WithdrawalName]
    rejoins: _containers.RepeatedCompositeFieldContainer[WithdrawalName]
    withdrawn: _containers.RepeatedCompositeFieldContainer[SentVector]
    withdrawn_results: _containers.RepeatedCompositeFieldContainer[SentResults]
    def __init__(self, erasures: _Optional[_Iterable[_Union[Erasure, _Mapping]]] = ..., vectors: _Optional[_Iterable[_Union[SentVector, _Mapping]]] = ..., results: _Optional[_Iterable[_Union[SentResults, _Mapping]]] = ..., base_digests: _Optional[_Iterable[str]] = ..., restored: _Optional[int] = ..., now: _Optional[int] = ..., earlier_erasures: _Optional[_Union[FileInfo, _Mapping]] = ..., withdrawals: _Optional[_Iterable[_Union[WithdrawalName, _Mapping]]] = ..., rejoins: _Optional[_Iterable[_Union[WithdrawalName, _Mapping]]] = ..., withdrawn: _Optional[_Iterable[_Union[SentVector, _Mapping]]] = ..., withdrawn_results: _Optional[_Iterable[_Union[SentResults, _Mapping]]] = ...) -> None: ...

class SentResults(_message.Message):
    __slots__ = ("base_digest", "version")
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    base_digest: str
    version: str
    def __init__(self, base_digest: _Optional[str] = ..., version: _Optional[str] = ...) -> None: ...

class SentVector(_message.Message):
    __slots__ = ("base_digest", "sha256")
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    base_digest: str
    sha256: str
    def __init__(self, base_digest: _Optional[str] = ..., sha256: _Optional[str] = ...) -> None: ...

class WithdrawReply(_message.Message):
    __slots__ = ("vectors", "revoked_versions", "results", "lost_models", "outlook", "account", "withdrawn", "already_revoked")
    VECTORS_FIELD_NUMBER: _ClassVar[int]
    REVOKED_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    LOST_MODELS_FIELD_NUMBER: _ClassVar[int]
    OUTLOOK_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWN_FIELD_NUMBER: _ClassVar[int]
    ALREADY_REVOKED_FIELD_NUMBER: _ClassVar[int]
    vectors: _containers.RepeatedScalarFieldContainer[str]
    revoked_versions: _containers.RepeatedScalarFieldContainer[str]
    results: _containers.RepeatedScalarFieldContainer[str]
    lost_models: _containers.RepeatedCompositeFieldContainer[LostModel]
    outlook: Outlook
    account: Account
    withdrawn: _containers.RepeatedCompositeFieldContainer[SentVector]
    already_revoked: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, vectors: _Optional[_Iterable[str]] = ..., revoked_versions: _Optional[_Iterable[str]] = ..., results: _Optional[_Iterable[str]] = ..., lost_models: _Optional[_Iterable[_Union[LostModel, _Mapping]]] = ..., outlook: _Optional[_Union[Outlook, _Mapping]] = ..., account: _Optional[_Union[Account, _Mapping]] = ..., withdrawn: _Optional[_Iterable[_Union[SentVector, _Mapping]]] = ..., already_revoked: _Optional[_Iterable[str]] = ...) -> None: ...

class Outlook(_message.Message):
    __slots__ = ("obstacles",)
    OBSTACLES_FIELD_NUMBER: _ClassVar[int]
    obstacles: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, obstacles: _Optional[_Iterable[str]] = ...) -> None: ...

class LostModel(_message.Message):
    __slots__ = ("policy", "cohort_size", "lacks_top_ups")
    POLICY_FIELD_NUMBER: _ClassVar[int]
    COHORT_SIZE_FIELD_NUMBER: _ClassVar[int]
    LACKS_TOP_UPS_FIELD_NUMBER: _ClassVar[int]
    policy: str
    cohort_size: int
    lacks_top_ups: bool
    def __init__(self, policy: _Optional[str] = ..., cohort_size: _Optional[int] = ..., lacks_top_ups: _Optional[bool] = ...) -> None: ...

class BeginVisitRequest(_message.Message):
    __slots__ = ("policy", "held", "only_looks", "repeats_withdrawals", "limits", "images_read_for", "corrected", "serves")
    POLICY_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    ONLY_LOOKS_FIELD_NUMBER: _ClassVar[int]
    REPEATS_WITHDRAWALS_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    IMAGES_READ_FOR_FIELD_NUMBER: _ClassVar[int]
    CORRECTED_FIELD_NUMBER: _ClassVar[int]
    SERVES_FIELD_NUMBER: _ClassVar[int]
    policy: str
    held: _containers.RepeatedScalarFieldContainer[str]
    only_looks: bool
    repeats_withdrawals: bool
    limits: AgentLimits
    images_read_for: int
    corrected: _containers.RepeatedScalarFieldContainer[str]
    serves: str
    def __init__(self, policy: _Optional[str] = ..., held: _Optional[_Iterable[str]] = ..., only_looks: _Optional[bool] = ..., repeats_withdrawals: _Optional[bool] = ..., limits: _Optional[_Union[AgentLimits, _Mapping]] = ..., images_read_for: _Optional[int] = ..., corrected: _Optional[_Iterable[str]] = ..., serves: _Optional[str] = ...) -> None: ...

class AgentLimits(_message.Message):
    __slots__ = ("retraining_refusal", "max_generation", "evaluation_refusal", "digest", "failure", "training_refusal")
    RETRAINING_REFUSAL_FIELD_NUMBER: _ClassVar[int]
    MAX_GENERATION_FIELD_NUMBER: _ClassVar[int]
    EVALUATION_REFUSAL_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    TRAINING_REFUSAL_FIELD_NUMBER: _ClassVar[int]
    retraining_refusal: str
    max_generation: int
    evaluation_refusal: str
    digest: str
    failure: str
    training_refusal: str
    def __init__(self, retraining_refusal: _Optional[str] = ..., max_generation: _Optional[int] = ..., evaluation_refusal: _Optional[str] = ..., digest: _Optional[str] = ..., failure: _Optional[str] = ..., training_refusal: _Optional[str] = ...) -> None: ...

class BeginVisitReply(_message.Message):
    __slots__ = ("version", "base_digest", "weights", "poll_seconds", "revoked", "network", "withdrawn", "anew", "alone", "detector", "next_update", "notices", "evaluated", "untrained", "critical", "awaits_withdrawals", "generation", "account")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    POLL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    NETWORK_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWN_FIELD_NUMBER: _ClassVar[int]
    ANEW_FIELD_NUMBER: _ClassVar[int]
    ALONE_FIELD_NUMBER: _ClassVar[int]
    DETECTOR_FIELD_NUMBER: _ClassVar[int]
    NEXT_UPDATE_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    EVALUATED_FIELD_NUMBER: _ClassVar[int]
    UNTRAINED_FIELD_NUMBER: _ClassVar[int]
    CRITICAL_FIELD_NUMBER: _ClassVar[int]
    AWAITS_WITHDRAWALS_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    version: str
    base_digest: str
    weights: FileInfo
    poll_seconds: int
    revoked: _containers.RepeatedScalarFieldContainer[str]
    network: Network
    withdrawn: Withdrawn
    anew: Network
    alone: bool
    detector: Detector
    next_update: NextUpdate
    notices: _containers.RepeatedCompositeFieldContainer[Notice]
    evaluated: _containers.RepeatedScalarFieldContainer[str]
    untrained: _containers.RepeatedScalarFieldContainer[str]
    critical: str
    awaits_withdrawals: bool
    generation: int
    account: Account
    def __init__(self, version: _Optional[str] = ..., base_digest: _Optional[str] = ..., weights: _Optional[_Union[FileInfo, _Mapping]] = ..., poll_seconds: _Optional[int] = ..., revoked: _Optional[_Iterable[str]] = ..., network: _Optional[_Union[Network, _Mapping]] = ..., withdrawn: _Optional[_Union[Withdrawn, _Mapping]] = ..., anew: _Optional[_Union[Network, _Mapping]] = ..., alone: _Optional[bool] = ..., detector: _Optional[_Union[Detector, _Mapping]] = ..., next_update: _Optional[_Union[NextUpdate, _Mapping]] = ..., notices: _Optional[_Iterable[_Union[Notice, _Mapping]]] = ..., evaluated: _Optional[_Iterable[str]] = ..., untrained: _Optional[_Iterable[str]] = ..., critical: _Optional[str] = ..., awaits_withdrawals: _Optional[bool] = ..., generation: _Optional[int] = ..., account: _Optional[_Union[Account, _Mapping]] = ...) -> None: ...

class Notice(_message.Message):
    __slots__ = ("work", "subject", "reason")
    class Work(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNKNOWN: _ClassVar[Notice.Work]
        VECTOR: _ClassVar[Notice.Work]
        RESULTS: _ClassVar[Notice.Work]
    UNKNOWN: Notice.Work
    VECTOR: Notice.Work
    RESULTS: Notice.Work
    WORK_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    work: Notice.Work
    subject: str
    reason: str
    def __init__(self, work: _Optional[_Union[Notice.Work, str]] = ..., subject: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class Detector(_message.Message):
    __slots__ = ("file", "block", "threshold")
    FILE_FIELD_NUMBER: _ClassVar[int]
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    THRESHOLD_FIELD_NUMBER: _ClassVar[int]
    file: FileInfo
    block: int
    threshold: float
    def __init__(self, file: _Optional[_Union[FileInfo, _Mapping]] = ..., block: _Optional[int] = ..., threshold: _Optional[float] = ...) -> None: ...

class Withdrawn(_message.Message):
    __slots__ = ("vectors",)
    VECTORS_FIELD_NUMBER: _ClassVar[int]
    vectors: _containers.RepeatedCompositeFieldContainer[SentVector]
    def __init__(self, vectors: _Optional[_Iterable[_Union[SentVector, _Mapping]]] = ...) -> None: ...

class Network(_message.Message):
    __slots__ = ("version", "weights", "generation", "last_sequence")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    version: str
    weights: FileInfo
    generation: int
    last_sequence: int
    def __init__(self, version: _Optional[str] = ..., weights: _Optional[_Union[FileInfo, _Mapping]] = ..., generation: _Optional[int] = ..., last_sequence: _Optional[int] = ...) -> None: ...

class VisitReport(_message.Message):
    __slots__ = ("version", "validation", "refusal", "groups", "about", "touched", "patients", "patient_ids", "baseline", "ood_need_percent")
    class AboutEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALIDATION_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    ABOUT_FIELD_NUMBER: _ClassVar[int]
    TOUCHED_FIELD_NUMBER: _ClassVar[int]
    PATIENTS_FIELD_NUMBER: _ClassVar[int]
    PATIENT_IDS_FIELD_NUMBER: _ClassVar[int]
    BASELINE_FIELD_NUMBER: _ClassVar[int]
    OOD_NEED_PERCENT_FIELD_NUMBER: _ClassVar[int]
    version: str
    validation: Counts
    refusal: str
    groups: _containers.RepeatedCompositeFieldContainer[Group]
    about: _containers.ScalarMap[str, str]
    touched: bool
    patients: Patients
    patient_ids: PatientIds
    baseline: Baseline
    ood_need_percent: int
    def __init__(self, version: _Optional[str] = ..., validation: _Optional[_Union[Counts, _Mapping]] = ..., refusal: _Optional[str] = ..., groups: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., about: _Optional[_Mapping[str, str]] = ..., touched: _Optional[bool] = ..., patients: _Optional[_Union[Patients, _Mapping]] = ..., patient_ids: _Optional[_Union[PatientIds, str]] = ..., baseline: _Optional[_Union[Baseline, _Mapping]] = ..., ood_need_percent: _Optional[int] = ...) -> None: ...

class Baseline(_message.Message):
    __slots__ = ("auroc", "difference", "low", "high")
    AUROC_FIELD_NUMBER: _ClassVar[int]
    DIFFERENCE_FIELD_NUMBER: _ClassVar[int]
    LOW_FIELD_NUMBER: _ClassVar[int]
    HIGH_FIELD_NUMBER: _ClassVar[int]
    auroc: int
    difference: int
    low: int
    high: int
    def __init__(self, auroc: _Optional[int] = ..., difference: _Optional[int] = ..., low: _Optional[int] = ..., high: _Optional[int] = ...) -> None: ...

class Patients(_message.Message):
    __slots__ = ("taught", "held_out", "left_out", "evaluated")
    TAUGHT_FIELD_NUMBER: _ClassVar[int]
    HELD_OUT_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_FIELD_NUMBER: _ClassVar[int]
    EVALUATED_FIELD_NUMBER: _ClassVar[int]
    taught: int
    held_out: int
    left_out: int
    evaluated: int
    def __init__(self, taught: _Optional[int] = ..., held_out: _Optional[int] = ..., left_out: _Optional[int] = ..., evaluated: _Optional[int] = ...) -> None: ...

class Counts(_message.Message):
    __slots__ = ("labels", "predictions", "images", "bin_images", "bin_recognised", "bin_confidence", "scores", "rest", "refused")
    LABELS_FIELD_NUMBER: _ClassVar[int]
    PREDICTIONS_FIELD_NUMBER: _ClassVar[int]
    IMAGES_FIELD_NUMBER: _ClassVar[int]
    BIN_IMAGES_FIELD_NUMBER: _ClassVar[int]
    BIN_RECOGNISED_FIELD_NUMBER: _ClassVar[int]
    BIN_CONFIDENCE_FIELD_NUMBER: _ClassVar[int]
    SCORES_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    labels: _containers.RepeatedScalarFieldContainer[int]
    predictions: _containers.RepeatedScalarFieldContainer[int]
    images: _containers.RepeatedScalarFieldContainer[int]
    bin_images: _containers.RepeatedScalarFieldContainer[int]
    bin_recognised: _containers.RepeatedScalarFieldContainer[int]
    bin_confidence: _containers.RepeatedScalarFieldContainer[float]
    scores: _containers.RepeatedScalarFieldContainer[int]
    rest: Rest
    refused: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, labels: _Optional[_Iterable[int]] = ..., predictions: _Optional[_Iterable[int]] = ..., images: _Optional[_Iterable[int]] = ..., bin_images: _Optional[_Iterable[int]] = ..., bin_recognised: _Optional[_Iterable[int]] = ..., bin_confidence: _Optional[_Iterable[float]] = ..., scores: _Optional[_Iterable[int]] = ..., rest: _Optional[_Union[Rest, _Mapping]] = ..., refused: _Optional[_Iterable[int]] = ...) -> None: ...

class Rest(_message.Message):
    __slots__ = ("answers", "bin_images", "bin_recognised", "bin_confidence", "scores")
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    BIN_IMAGES_FIELD_NUMBER: _ClassVar[int]
    BIN_RECOGNISED_FIELD_NUMBER: _ClassVar[int]
    BIN_CONFIDENCE_FIELD_NUMBER: _ClassVar[int]
    SCORES_FIELD_NUMBER: _ClassVar[int]
    answers: _containers.RepeatedScalarFieldContainer[int]
    bin_images: _containers.RepeatedScalarFieldContainer[int]
    bin_recognised: _containers.RepeatedScalarFieldContainer[int]
    bin_confidence: _containers.RepeatedScalarFieldContainer[float]
    scores: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, answers: _Optional[_Iterable[int]] = ..., bin_images: _Optional[_Iterable[int]] = ..., bin_recognised: _Optional[_Iterable[int]] = ..., bin_confidence: _Optional[_Iterable[float]] = ..., scores: _Optional[_Iterable[int]] = ...) -> None: ...

class Group(_message.Message):
    __slots__ = ("trait", "value", "scores")
    TRAIT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    SCORES_FIELD_NUMBER: _ClassVar[int]
    trait: str
    value: str
    scores: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, trait: _Optional[str] = ..., value: _Optional[str] = ..., scores: _Optional[_Iterable[int]] = ...) -> None: ...

class VisitReply(_message.Message):
    __slots__ = ("said",)
    SAID_FIELD_NUMBER: _ClassVar[int]
    said: str
    def __init__(self, said: _Optional[str] = ...) -> None: ...

class DescribeReleaseRequest(_message.Message):
    __slots__ = ("policy", "newest", "allow_none", "version")
    POLICY_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIELD_NUMBER: _ClassVar[int]
    ALLOW_NONE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    policy: str
    newest: bool
    allow_none: bool
    version: str
    def __init__(self, policy: _Optional[str] = ..., newest: _Optional[bool] = ..., allow_none: _Optional[bool] = ..., version: _Optional[str] = ...) -> None: ...

class DescribeReleaseReply(_message.Message):
    __slots__ = ("version", "files")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    version: str
    files: _containers.RepeatedCompositeFieldContainer[FileInfo]
    def __init__(self, version: _Optional[str] = ..., files: _Optional[_Iterable[_Union[FileInfo, _Mapping]]] = ...) -> None: ...
