"""A hospital's settings: agent.toml, DATAVECTOR_AGENT_* environment variables, flags.

`make values reference` copies the descriptions below to the chart's values and to docs/reference.md.

Two classes hold the section `training`. A new setting goes into `Training` below, unless it changes the trained
weights. Only then does it go into `TrainSettings`, whose fields enter `TrainingRun.fingerprint` and
`vector_settings_digest`: a new field there discards every checkpoint and finished training, unless the fingerprint
leaves out its default.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import BeforeValidator, Field, model_validator

from datavector.config import LogFormat, LogLevel, MetricsPort, Section, load_known_settings
from datavector.data import CellMeaning, ManifestOptions
from datavector.errors import UnknownSetting, UsageError
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS
from datavector.labels import Classes
from datavector.training.settings import TrainSettings
from datavector.utils.paths import is_dir

PREFIX = "DATAVECTOR_AGENT_"
DEFAULT_MAX_GENERATION = 3

# Placeholders for required settings, in commands that do not connect to the aggregator.
PLACEHOLDER_CONNECTION = {"aggregator": "localhost:1", "tls.certificate": ".", "tls.key": ".", "tls.ca": "."}

# Empty, or HH:MM-HH:MM.
_HOURS = r"^$|^([01][0-9]|2[0-3]):[0-5][0-9]-([01][0-9]|2[0-3]):[0-5][0-9]$"
_DNS_LABEL = "[A-Za-z0-9_-]{1,63}"
_PORT = "[1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]"  # 1 to 65535


def _parse_json(value: Any, empty: str = "{}") -> Any:
    """Parse a mapping or list that an environment variable or `--set` gives as JSON text; "" stands for `empty`."""
    try:
        return json.loads(value or empty) if isinstance(value, str) else value
    except ValueError:
        return value  # pydantic reports the wrong type


TextMap = Annotated[Mapping[str, str], BeforeValidator(_parse_json)]
TextList = Annotated[tuple[str, ...], BeforeValidator(lambda value: _parse_json(value, "[]"))]


class Tls(Section):
    """Mutual TLS."""

    certificate: Path = Field(description="PEM file of the hospital's certificate.")
    key: Path = Field(description="PEM file of its private key.")
    ca: Path = Field(description="PEM file of the CA that signed the aggregator's certificate.")


class Data(Section):
    """The hospital's images."""

    FILTERS: ClassVar = ("consent", "select")

    path: Path = Field(description="Folder with one subfolder per class, or a manifest of images.")
    root: Path | None = Field(
        default=None, description="Folder that the manifest's paths are relative to; by default the manifest's folder."
    )
    encoding: str = Field(
        default="utf-8", description="Encoding of a manifest that is a text file, such as cp1252 or utf-16."
    )
    columns: TextMap = Field(
        default_factory=dict,
        description="Your names for the manifest's columns, such as {label: Diagnose, patient: PID}. The "
        "columns are file, label, split, patient, study, date, frame and reader.",
    )
    labels: TextMap = Field(
        default_factory=dict,
        description="Maps labels or class folders to classes, such as {MEL: melanoma}. An empty class excludes the "
        "images; * matches all labels that are not a class. For multi-label data, maps columns or labels to findings, "
        "and an empty finding is ignored.",
    )
    consent: TextMap = Field(
        default_factory=dict,
        description="The manifest's columns for consent, with the values that mean yes, such as {consent: 'yes'}. Any "
        "other answer excludes all of that patient's images. Helm's --set-json replaces the table, so use "
        "--set-string. See docs/consent-and-withdrawal.md#consent-in-the-manifest.",
    )
    select: TextMap = Field(
        default_factory=dict,
        description="Chooses the manifest's rows with these values, such as {Frontal/Lateral: Frontal}. With "
        "study-level labels, SeriesDescription selects the series. Do not use it for consent.",
    )
    ignore_columns: TextList = Field(
        default=(),
        description="The manifest's columns that are irrelevant, such as [consent_form_version]. They are not read, "
        "even if their names speak of consent.",
    )
    ignore_sheets: TextList = Field(
        default=(),
        description="The workbook's sheets that are irrelevant, such as [Archive]. They are not read, even if they "
        "list images or consent.",
    )
    one_image_per_patient: bool = Field(
        default=False,
        description="Declares that each patient has only one image or study. Otherwise the agent uses no image if none "
        "has a patient ID.",
    )
    join_similar_ids: bool = Field(
        default=True,
        description="Take IDs such as 7 and 007, or 12_L and 12_R, for one patient. false: only equal IDs are one, "
        "also for objections.",
    )
    uncertain: CellMeaning = Field(
        default="",
        description="Meaning of -1 in a finding's column: unknown, yes or no. Required if the manifest contains -1.",
    )
    blank: Literal["", "unknown", "no"] = Field(
        default="",
        description="Meaning of an empty cell in multi-label data: unknown or no. Required if the manifest has one.",
    )
    assessed_findings: TextList = Field(
        default=(),
        description="Findings that were assessed on every image, such as [effusion, nodule], if the manifest lists "
        "only positive findings. By default all findings that it lists for any image.",
    )
    validation: float = Field(
        default=0.15,
        gt=0,
        lt=1,
        description="Fraction of the training images held out to select the epoch, unless the data define splits. "
        "Only a hospital without a test split holds them out.",
    )
    test: float = Field(
        default=0.2,
        ge=0,
        lt=1,
        description="Fraction of the patients held out from all training to evaluate releases, unless the data define "
        "splits. See docs/prepare-the-data.md#splits.",
    )
    max_corrupt: float = Field(
        default=0.05,
        ge=0,
        le=1,
        description="Fraction of unreadable, blank or mostly white images above which the agent stops.",
    )
    allow_fewer_images: bool = Field(
        default=False,
        description="Train even if a class, or a fifth of the images, has disappeared since the last vector. Otherwise "
        "the agent sends nothing, because a drive may be unmounted.",
    )
    watch: bool = Field(
        default=False,
        description="Let a running agent look for new images daily, within training.hours, and train on them. Under a "
        "policy with a minimum interval it does so anyway, once for each update.",
    )

    @property
    def folder(self) -> Path:
        """The folder that contains all images."""
        return self.root or (self.path if is_dir(self.path) else self.path.parent)

    def manifest_options(self, classes: Classes) -> ManifestOptions:
        """Build the options for reading the manifest, for a base model with these classes."""
        return ManifestOptions(
            columns=self.columns,
            labels=self.labels,
            root=self.root,
            classes=classes,
            uncertain=self.uncertain,
            blank=self.blank,
            annotated_findings=self.assessed_findings,
            select=self.select,
            consent=self.consent,
            encoding=self.encoding,
            ignore_columns=self.ignore_columns,
            ignore_sheets=self.ignore_sheets,
            one_image_per_patient=self.one_image_per_patient,
            joins_ids=self.join_similar_ids,
        )


class Training(TrainSettings):
    """Fine-tuning. The defaults suit a few hundred to some tens of thousands of images."""

    # Whether and when to train. The inherited fields say how, and enter the checkpoint's fingerprint; these do not.
    enabled: bool = Field(
        default=True,
        description="Train and upload vectors. false: only evaluate releases, on all images if it has never trained.",
    )
    retrain: bool = Field(
        default=True,
        description="Retrain and upload further vectors when the aggregator asks: from a merged model, or to complete "
        "a cohort for another hospital's vector. Needs evaluation.enabled.",
    )
    max_generation: int = Field(
        default=DEFAULT_MAX_GENERATION,
        ge=0,
        description="Highest generation (asynchronous round) for which to retrain; 0 never retrains.",
    )
    max_retrains_per_day: int = Field(
        default=3,
        ge=0,
        description="Maximum number of retrainings within 24 hours.",
    )
    hours: str = Field(
        default="",
        pattern=_HOURS,
        description="Hours in which to train, such as 20:00-06:00; outside them, training pauses. They are in the "
        "time zone of the agent's process (TZ), which in containers is UTC. By default always.",
    )


class EvaluationSettings(Section):
    """Local evaluations of releases, whose results are uploaded."""

    enabled: bool = Field(
        default=True, description="Evaluate releases on this hospital's images. Its vector is merged either way."
    )
    max_per_day: int = Field(default=24, ge=0, description="Maximum number of evaluations within 24 hours.")


class PrivacySettings(Section):
    """Limits on what uploads reveal. See docs/privacy.md."""

    max_update_norm_ratio: float = Field(
        default=10,
        gt=0,
        description="The agent declines a merged model that is this many times as far from the base model as its own "
        "model. Noise does not count. Honest models stay below it, unless this hospital learnt far less than others.",
    )
    min_noise: float | None = Field(
        default=None,
        ge=0,
        le=1,
        description="Least noise on a vector, as a share of the weights, such as 0.08. If the base model's recipe has "
        "less, the agent does not train. By default 0.08 for DINOv2-S, and otherwise the level that was measured for "
        "the base model.",
    )
    min_class_size: int = Field(
        default=MIN_CLASS_PATIENTS,
        ge=1,
        description="Classes with fewer patients are suppressed in announcements, evaluation results and subgroups, "
        "and are not trained on.",
    )
    send_baseline: bool = Field(
        default=True,
        description="With evaluation results, send the own model's mean AUROC, and its difference from the release's.",
    )


class AgentSettings(Section):
    """All settings of an agent."""

    _unknown: UnknownSetting | None = None

    hospital: str | None = Field(
        default=None,
        pattern=r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$",
        description="This hospital's name, in lower-case letters, digits and hyphens; by default the certificate's. "
        "Another hospital's certificate is rejected before anything is sent.",
    )
    aggregator: str = Field(
        pattern=rf"^({_DNS_LABEL}(\.{_DNS_LABEL})*\.?|\[[0-9a-fA-F:.]+\]):({_PORT})$",
        description="The aggregator's host:port, such as merge.example.org:8443.",
    )
    offline_dir: Path | None = Field(
        default=None,
        description="Folder, such as a USB drive, through which an air-gapped hospital exchanges offline bundles; "
        "`aggregator` is then not needed.",
    )
    state: Path = Field(
        default=Path("datavector-state"),
        description="The agent's persistent state folder. A folder that contains other files is rejected.",
    )
    policy: str | None = Field(
        default=None,
        description="Policy to take part in, where the aggregator has several; by default that of the last start.",
    )
    base: str | None = Field(
        default=None,
        pattern=r"^sha256:[0-9a-f]{64}$",
        description="Digest of the base model, to pin it: sha256: and 64 hexadecimal digits; by default the policy's.",
    )
    datasheet: Path | None = Field(
        default=None,
        description="TOML file that describes the dataset: where the images come from and who labelled them. It is "
        "included in the report of each release.",
    )
    personalised_model: bool = Field(
        default=False,
        description="Adapt each served release to this hospital, in the state folder's personalised/current. That "
        "model is never uploaded, and reveals who was a patient.",
    )
    metrics_port: MetricsPort = 0
    log_format: LogFormat = "text"
    log_level: LogLevel = "info"
    tls: Tls
    data: Data | None = None  # not needed to withdraw, or to fetch a release
    training: Training = Training()
    evaluation: EvaluationSettings = EvaluationSettings()
    privacy: PrivacySettings = PrivacySettings()

    @model_validator(mode="before")
    @classmethod
    def _default_offline_address(cls, values: Any) -> Any:
        """Fill in a placeholder for `aggregator`, which offline mode does not use."""
        return {"aggregator": "letters.invalid:1"} | values if values.get("offline_dir") else values

    @property
    def accepts_retraining(self) -> bool:
        """Whether this hospital retrains when the aggregator asks for it."""
        return not self.setting_against_retraining

    @property
    def setting_against_retraining(self) -> str:
        """The name of a setting that forbids all retraining; empty if none does."""
        allowances = {
            "training.enabled": self.training.enabled,
            "training.retrain": self.training.retrain,
            "training.max_generation": self.training.max_generation,
            "training.max_retrains_per_day": self.training.max_retrains_per_day,
            "evaluation.enabled": self.evaluation.enabled,
        }
        return next((name for name, allows in allowances.items() if not allows), "")

    @classmethod
    def load(cls, file: Path | None, flags: Mapping[str, Any]) -> AgentSettings:
        """Load the settings. An unknown one raises no error before `require_known`, so that it stops no withdrawal."""
        settings, unknown = load_known_settings(cls, file, flags, prefix=PREFIX)
        settings._unknown = unknown
        return settings

    @property
    def unknown_setting(self) -> UnknownSetting | None:
        return self._unknown

    def require_known(self) -> None:
        """Raise UnknownSetting if there is one. Whatever reads images or uploads calls this, or `require_data`."""
        if self._unknown:
            raise UnknownSetting(self._unknown.message, remedy=self._unknown.remedy)

    def require_data(self) -> Data:
        """Return the section `data`, or raise UsageError if it is missing, or if a setting is unknown."""
        self.require_known()
        if self.data is None:
            raise UsageError(
                "no images are named",
                remedy="name the agent's settings with --config, or set data.path; `check` and `evaluate` also take a "
                "folder or manifest",
            )
        return self.data
