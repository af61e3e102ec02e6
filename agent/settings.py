"""A hospital's settings: agent.toml, DATAVECTOR_AGENT_* environment variables, flags.

`make values` copies the descriptions below to docs/agent.md and to the chart's values.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, ValidationInfo, field_validator, model_validator

from datavector.config import LogFormat, LogLevel, MetricsPort, Section
from datavector.data import Answer, Table
from datavector.errors import UsageError
from datavector.evaluation.patient_counts import SMALLEST_CLASS
from datavector.head.ridge import IMAGES_PER_DIRECTION
from datavector.labels import Classes
from datavector.training.settings import TrainSettings

PREFIX = "DATAVECTOR_AGENT_"

_HOURS = r"^$|^([01][0-9]|2[0-3]):[0-5][0-9]-([01][0-9]|2[0-3]):[0-5][0-9]$"
_LABEL = "[A-Za-z0-9_-]{1,63}"  # between the dots of a host's name
_PORT = "[1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]"


def _parsed(value: Any, empty: str = "{}") -> Any:
    """Parses a mapping or list from an environment variable, where it is JSON."""
    try:
        return json.loads(value or empty) if isinstance(value, str) else value
    except ValueError:
        return value  # pydantic refuses it, as it is neither


TextMap = Annotated[Mapping[str, str], BeforeValidator(_parsed)]
TextList = Annotated[tuple[str, ...], BeforeValidator(lambda value: _parsed(value, "[]"))]


class Tls(Section):
    """Mutual TLS."""

    certificate: Path = Field(description="PEM file of the hospital's certificate.")
    key: Path = Field(description="PEM file of its private key.")
    ca: Path = Field(description="PEM file of the authority that signed the aggregator's certificate.")


class Data(Section):
    """The hospital's images."""

    path: Path = Field(description="Folder with a folder for each class, or a table of images.")
    root: Path | None = Field(default=None, description="Where the paths of a table begin; by default its own folder.")
    columns: TextMap = Field(
        default_factory=dict,
        description="Your names for a table's columns, such as {label: Diagnose, patient: Fallnummer}. The columns are "
        "file, label, split, patient, study, frame and reader.",
    )
    labels: TextMap = Field(
        default_factory=dict,
        description="The class that a label or a class folder means, such as {MEL: melanoma}. An empty class leaves "
        "the images out; * stands for all labels that are no class. With several labels an image: the finding that a "
        "column or label means, where an empty one is ignored.",
    )
    only: TextMap = Field(
        default_factory=dict,
        description="Values that a table's columns must have, such as {Frontal/Lateral: Frontal}. Other lines are "
        "left out. Where labels are of cases, SeriesDescription names the series to take.",
    )
    uncertain: Answer = Field(
        default="",
        description="What -1 in the column of a finding means: unknown, yes or no. Needed where a table has it.",
    )
    blank: Literal["", "unknown", "no"] = Field(
        default="",
        description="What an empty cell means where images have several labels: unknown or no. Needed where a table "
        "has it.",
    )
    known: TextList = Field(
        default=(),
        description="Findings that were looked for on every image, such as [effusion, nodule], where a table lists "
        "only those that are there. By default all that it lists for any image.",
    )
    validation: float = Field(
        default=0.15,
        gt=0,
        lt=1,
        description="Share of the training images held out to choose the epoch to keep, where no split says which.",
    )
    test: float = Field(
        default=0.2,
        ge=0,
        lt=1,
        description="Share of the patients who never teach a model, and on whom releases are tried, if no split says "
        "who. A class that would have fewer than 5 keeps all for training.",
    )
    max_corrupt: float = Field(
        default=0.05, ge=0, le=1, description="Share of unreadable images above which the agent stops."
    )
    fewer: bool = Field(
        default=False,
        description="Train although a class, or a fifth of the images, is gone since the last vector. Without it the "
        "agent stops, as a drive may be away.",
    )

    @property
    def folder(self) -> Path:
        """The folder in which all images lie."""
        return self.root or (self.path if self.path.is_dir() else self.path.parent)

    def table(self, classes: Classes) -> Table:
        """The options with which to read the images, for a base model of these classes."""
        return Table(self.columns, self.labels, self.root, classes, self.only, self.uncertain, self.blank, self.known)


class Training(TrainSettings):
    """The fine-tuning of the base model. The defaults suit a few hundred to some ten thousand images."""

    enabled: bool = Field(
        default=True,
        description="Train, and send vectors. false: only try releases, and on all images if no vector was ever sent.",
    )
    again: bool = Field(
        default=True,
        description="Train on from merged networks when this hospital comes by, and send further vectors, also so that "
        "another hospital's need not enter a model alone; not if visits.enabled is false.",
    )
    most_again: int = Field(
        default=3,
        ge=0,
        description="The last generation for which to train on, and the most further trainings within 24 hours.",
    )
    hours: str = Field(
        default="",
        pattern=_HOURS,
        description="Hours in which to train, such as 20:00-06:00; outside of them a training waits. They are in the "
        "time zone of the agent's process (TZ), which in containers is UTC. By default always.",
    )


class VisitSettings(Section):
    """The looks at releases with this hospital's images. docs/privacy.md says what they reveal."""

    enabled: bool = Field(
        default=True, description="Look at releases with this hospital's images. Its vector is merged either way."
    )
    largest_distance: float = Field(
        default=10,
        gt=0,
        description="How far a release may be from the base model, as a multiple of this hospital's distance. Honest "
        "ones of base models with --blocks 2 reach 3.",
    )
    images_per_direction: int = Field(
        default=IMAGES_PER_DIRECTION,
        ge=1,
        description="Training images for each direction in which their features are summed.",
    )
    smallest_class: int = Field(
        default=SMALLEST_CLASS,
        ge=1,
        description="Fewest patients of a class that the site hears of: in announcements, counts, groups and sums.",
    )
    a_day: int = Field(default=24, ge=0, description="Most looks within 24 hours.")
    guarantee: float = Field(
        default=1,
        gt=0.5,
        le=1,
        description="Take part as a guest: train nothing, and send nothing but sums with noise, from which nobody can "
        "tell whether a patient was here with an AUROC above this, such as 0.7. 1 guarantees nothing.",
    )
    most_looks: int = Field(
        default=4, ge=1, description="Looks of a guest, at most one a day, for which the guarantee is made to suffice."
    )

    @property
    def as_guest(self) -> bool:
        """True if the hospital only sends sums with a guarantee."""
        return self.guarantee < 1


class Tasks(Section):
    """Settings of an older version, for tasks that aggregators gave to hospitals. `AgentSettings.tasks` says more."""

    recalibrate: bool = True
    evaluate: bool = True
    statistics: Any = None
    max_images: Any = None
    meeting_wait_seconds: Any = None


class AgentSettings(Section):
    """All settings of an agent."""

    hospital: str | None = Field(
        default=None,
        pattern=r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$",
        description="This hospital's name, in lower-case letters, digits and hyphens; by default the certificate's. "
        "Another hospital's certificate is refused before anything is sent.",
    )
    aggregator: str = Field(
        pattern=rf"^({_LABEL}(\.{_LABEL})*\.?|\[[0-9a-fA-F:.]+\]):({_PORT})$",
        description="The aggregator's host:port, such as merge.example.org:8443.",
    )
    post: Path | None = Field(
        default=None,
        description="Folder, such as a stick, for letters in place of a connection; then `aggregator` is not needed.",
    )
    state: Path = Field(
        default=Path("datavector-state"),
        description="Folder of the agent alone, which survives restarts; one with other files is refused.",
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
    about: Path | None = Field(
        default=None,
        description="TOML file in which people say whose images these are, and who labelled them. Each report of a "
        "release prints it.",
    )
    export_frequencies: bool = Field(
        default=True,
        description="Let `release fetch` write this hospital's number of patients by class beside the release, with "
        "small classes as 0. Whoever gets a prediction can compute these numbers. false: write none, and remove them.",
    )
    metrics_port: MetricsPort = 0
    log_format: LogFormat = "text"
    log_level: LogLevel = "info"
    tls: Tls
    data: Data | None = None  # not needed to withdraw, or to fetch a release
    training: Training = Training()
    tasks: Tasks = Field(
        default=Tasks(),
        deprecated="is of an older version: recalibrate or evaluate = false means visits.enabled = false now, and the "
        "rest is ignored",
    )
    visits: VisitSettings = Field(default=VisitSettings(), validate_default=True)

    @model_validator(mode="before")
    @classmethod
    def _dial_nobody(cls, given: Any) -> Any:
        """Who writes letters needs no address."""
        return {"aggregator": "letters.invalid:1"} | given if given.get("post") else given

    @property
    def trains_on(self) -> bool:
        """True if this hospital trains again when the site asks for that."""
        training, visits = self.training, self.visits
        return (
            training.enabled and training.again and training.most_again > 0 and visits.enabled and not visits.as_guest
        )

    def require_data(self) -> Data:
        """The settings of the images; raises UsageError if none are named."""
        if self.data is None:
            raise UsageError("no images are named", remedy="give their folder or table, or data.path in the settings")
        return self.data

    @field_validator("visits")
    @classmethod
    def _still_refused(cls, visits: VisitSettings, others: ValidationInfo) -> VisitSettings:
        """Turns visits off if the older settings refuse a task, whatever `visits.enabled` says."""
        tasks: Tasks = others.data.get("tasks", Tasks())
        return visits if tasks.recalibrate and tasks.evaluate else visits.model_copy(update={"enabled": False})
