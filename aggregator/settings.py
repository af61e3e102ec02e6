"""The settings of an aggregation site: from aggregator.toml, DATAVECTOR_AGGREGATOR_* environment variables and flags.

In a cluster the receiver has DATAVECTOR_RECEIVER_*, and the operator DATAVECTOR_OPERATOR_*. `make values` copies the
descriptions below to docs/aggregator.md and to the chart's values.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import BeforeValidator, Field, Json

from datavector import config
from datavector.config import LogFormat, LogLevel, MetricsPort, Section
from datavector.errors import ConfigError
from datavector.pki.certificate import TRUST_DOMAIN

PREFIX = "DATAVECTOR_AGGREGATOR_"
RECEIVER_PREFIX = "DATAVECTOR_RECEIVER_"
OPERATOR_PREFIX = "DATAVECTOR_OPERATOR_"
URL_SCHEME = re.compile(r"\s*[a-z][a-z0-9]+:(//)?")  # of a backup target that is no folder


class Tls(Section):
    """Mutual TLS."""

    certificate: Path = Field(description="PEM file of the aggregator's certificate.")
    key: Path = Field(description="PEM file of its private key.")
    ca: Path = Field(description="PEM file of the authority that signed the hospitals' certificates.")
    trust_domain: str = Field(
        default=TRUST_DOMAIN,
        description="First part of every identity: hospitals' certificates must name "
        "spiffe://<trust_domain>/hospital/<name>.",
    )
    deny_list: Path | None = Field(
        default=None,
        description="File of hospitals to refuse, by name, or a certificate by `serial=...`, one a line. "
        "Changes count at once.",
    )


class Signing(Section):
    """The key that signs releases. Without one, releases are not signed, and nobody can tell a forged one."""

    certificate: Path = Field(
        description="PEM file of the certificate that signs releases; without `signing`, they are not signed."
    )
    key: Path = Field(description="PEM file of its private key; keep it off the store.")


class Limits(Section):
    """Limits on what hospitals may use, and on how long the receiver waits for them."""

    vectors_per_hospital: int = Field(default=16, ge=1, description="Vectors of a hospital that are kept at once.")
    uploads_per_hospital: int = Field(default=2, ge=1, description="Uploads of a hospital at once.")
    calls_per_hospital: int = Field(default=16, ge=1, description="Calls of a hospital at once.")
    calls: int = Field(
        default=256, ge=1, description="Calls of all hospitals at once; there is always room for withdrawals."
    )
    calls_per_minute: int = Field(
        default=600, ge=1, description="Calls that a hospital may begin in a minute; more are put off."
    )
    idle_timeout_seconds: float = Field(
        default=30, gt=0, description="Seconds after which a stream that is silent, or takes no answer, is ended."
    )
    max_connection_age_seconds: float = Field(
        default=600,
        gt=0,
        description="Seconds after which a connection takes no new calls, so that a new or denied certificate is "
        "noticed. Running calls have as long again.",
    )
    poll_seconds: float = Field(
        default=15, gt=0, description="Seconds after which a waiting agent looks for a newer release again."
    )
    meeting_grace_seconds: Any = Field(default=None, deprecated="is ignored: hospitals do not meet any more")


class ReceiverSettings(Section):
    """The settings that every receiver has, embedded or in a cluster."""

    listen: str = Field(default="0.0.0.0:8443", description="address:port for hospitals; port 0 takes a free one.")
    tls: Tls
    limits: Limits = Limits()


def _moved(_: Any) -> None:
    """Refuses a setting that is not read any more: its deny list would deny nobody."""
    raise ConfigError(
        "the receiver does not read deny_list_config_map any more",
        remedy="set DATAVECTOR_OPERATOR_DENY_LIST_CONFIG_MAP, which copies the ConfigMap to the file `denied` in the "
        "store, and name that file in the receiver's tls.deny_list",
    )


class ClusterReceiverSettings(ReceiverSettings):
    """The settings of a receiver that is a process of its own, in a cluster."""

    store: Path = Field(
        description="Folder of base models, vectors, versions and releases, all that must survive; one with other "
        "files is refused."
    )
    metrics_port: MetricsPort = 0
    log_format: LogFormat = "text"
    log_level: LogLevel = "info"
    namespace: Any = Field(default=None, deprecated="is ignored: the receiver does not talk to Kubernetes any more")
    deny_list_config_map: Annotated[Any, BeforeValidator(_moved)] = Field(default=None, deprecated=True)


class AggregatorSettings(ClusterReceiverSettings):
    """The settings of the embedded aggregator."""

    policy: Path = Field(description="YAML file with MergePolicy documents, see docs/policy.md.")
    base: Path | None = Field(default=None, description="Base model to import into the store at start.")
    restore_from: str | None = Field(
        default=None, description="Target of `datavector backup`, from which an empty store is restored at start."
    )
    signing: Signing | None = None


def load_aggregator_settings(file: Path | None, flags: Mapping[str, Any]) -> AggregatorSettings:
    """Load the settings. A folder that the file gives as `restore_from` is relative to the file, like other paths."""
    settings = config.load_settings(AggregatorSettings, file, flags, prefix=PREFIX)
    target = settings.restore_from
    is_overridden = "restore_from" in flags or f"{PREFIX}RESTORE_FROM" in os.environ
    if file is None or is_overridden or not target or URL_SCHEME.match(target):
        return settings
    return settings.model_copy(update={"restore_from": str(file.parent.absolute() / target)})


class OperatorSettings(Section):
    """The settings of the operator."""

    store: Path = Field(description="Folder that the operator shares with the receiver and the Jobs.")
    store_claim: str = Field(description="PersistentVolumeClaim that Jobs mount as that folder.")
    job_image: str = Field(description="Image of Jobs whose policy names none.")
    job_service_account: str = Field(default="default", description="Service account of Jobs; they get no token of it.")
    job_pod: Json[dict[str, Any]] = Field(
        default={}, description="More of the spec of Jobs' Pods, as JSON, such as affinity to the node with the store."
    )
    namespace: str | None = Field(default=None, description="Namespace to look after; by default the operator's own.")
    deny_list_config_map: str | None = Field(
        default=None, description="ConfigMap whose key `denied` is the receiver's deny list."
    )
    backed_up: bool = Field(
        default=False, description="Whether the store is copied by schedule. Then a metric tells of the last copy."
    )
    signing: Signing | None = None
    metrics_port: MetricsPort = 0
    poll_seconds: float = Field(
        default=5, gt=0, description="Seconds after which the store is searched again for what hospitals left."
    )
    grace_seconds: float = Field(
        default=86400, ge=0, description="Seconds after which files that no object names are erased."
    )
