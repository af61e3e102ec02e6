"""The aggregator's settings, from aggregator.toml, DATAVECTOR_AGGREGATOR_* environment variables and flags.

In Kubernetes the aggregator is two processes. The receiver reads DATAVECTOR_RECEIVER_*, and the operator reads
DATAVECTOR_OPERATOR_*. `make values` copies the descriptions below to the Helm chart's values, and `make reference` to
docs/reference.md.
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
from datavector.pki.certificate import DEFAULT_TRUST_DOMAIN

PREFIX = "DATAVECTOR_AGGREGATOR_"
RECEIVER_PREFIX = "DATAVECTOR_RECEIVER_"
OPERATOR_PREFIX = "DATAVECTOR_OPERATOR_"
URL_SCHEME = re.compile(r"\s*[a-z][a-z0-9]+:(//)?")  # matches a backup target that is a URL rather than a folder


class Tls(Section):
    """Mutual TLS."""

    certificate: Path = Field(description="PEM file of the aggregator's certificate.")
    key: Path = Field(description="PEM file of its private key.")
    ca: Path = Field(description="PEM file of the CA that signed the hospitals' certificates.")
    trust_domain: str = Field(
        default=DEFAULT_TRUST_DOMAIN,
        description="SPIFFE trust domain: hospitals' certificates must have the URI "
        "spiffe://<trust_domain>/hospital/<name>.",
    )
    deny_list: Path | None = Field(
        default=None,
        description="File of hospital names, or certificates as `serial=...`, to deny, one per line. "
        "Changes apply immediately.",
    )


class Signing(Section):
    """The release-signing key. Without one, releases are unsigned, and clients cannot detect a forged one."""

    certificate: Path = Field(
        description="PEM file of the certificate that signs releases; without `signing`, they are not signed."
    )
    key: Path = Field(description="PEM file of its private key; keep it outside the store.")


class Limits(Section):
    """Quotas, rate limits and timeouts of the receiver."""

    vectors_per_hospital: int = Field(
        default=16, ge=1, description="Maximum stored vectors per hospital and generation."
    )
    uploads_per_hospital: int = Field(default=2, ge=1, description="Maximum concurrent uploads per hospital.")
    calls_per_hospital: int = Field(default=16, ge=1, description="Maximum concurrent calls per hospital.")
    calls: int = Field(
        default=256, ge=1, description="Maximum concurrent calls of all hospitals; withdrawals are always admitted."
    )
    calls_per_minute: int = Field(
        default=600, ge=1, description="Maximum calls that a hospital may start per minute; more must be retried later."
    )
    idle_timeout_seconds: float = Field(
        default=30, gt=0, description="Seconds after which a stream is closed if its client neither sends nor reads."
    )
    max_connection_age_seconds: float = Field(
        default=600,
        gt=0,
        description="Seconds after which a connection accepts no new calls, so that a renewed or denied certificate "
        "is noticed. Running calls get the same time again to finish.",
    )
    poll_seconds: float = Field(
        default=15, gt=0, description="Interval in seconds at which a waiting agent polls for a newer release."
    )
    meeting_grace_seconds: Any = Field(default=None, deprecated="is ignored: hospitals do not meet any more")


class ReceiverSettings(Section):
    """Settings shared by the embedded receiver and the receiver in a cluster."""

    listen: str = Field(default="0.0.0.0:8443", description="address:port for hospitals; port 0 picks a free one.")
    tls: Tls
    limits: Limits = Limits()
    serving_reader: str = Field(
        default="",
        description="Name of the read-only client that all of the aggregator's own inference servers connect as. "
        "It has no limit per minute, and may use half of `limits.calls`.",
    )


def _reject_config_map_setting(_: Any) -> None:
    """Reject a removed setting. Ignoring it would silently disable the deny list."""
    raise ConfigError(
        "the receiver does not read deny_list_config_map any more",
        remedy="set DATAVECTOR_OPERATOR_DENY_LIST_CONFIG_MAP, which copies the ConfigMap to the file `denied` in the "
        "store, and name that file in the receiver's tls.deny_list",
    )


class ClusterReceiverSettings(ReceiverSettings):
    """Settings of the standalone receiver process in a cluster."""

    store: Path = Field(
        description="Folder for all persistent data: base models, vectors, versions and releases. A folder with other "
        "files is rejected."
    )
    metrics_port: MetricsPort = 0
    log_format: LogFormat = "text"
    log_level: LogLevel = "info"
    namespace: Any = Field(default=None, deprecated="is ignored: the receiver does not talk to Kubernetes any more")
    deny_list_config_map: Annotated[Any, BeforeValidator(_reject_config_map_setting)] = Field(
        default=None, deprecated=True
    )


class AggregatorSettings(ClusterReceiverSettings):
    """Settings of the embedded aggregator, which runs receiver and reconciler in one process without Kubernetes."""

    policy: Path = Field(description="YAML file with MergePolicy documents, see docs/aggregator.md#merge-policy.")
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
    """Settings of the Kubernetes operator."""

    store: Path = Field(description="Folder that the operator shares with the receiver and the Jobs.")
    store_claim: str = Field(description="PersistentVolumeClaim that Jobs mount as that folder.")
    job_image: str = Field(description="Default image of merge Jobs; a policy may override it.")
    job_service_account: str = Field(
        default="default", description="Service account of Jobs; its token is not mounted."
    )
    job_pod: Json[dict[str, Any]] = Field(
        default={}, description="Extra Pod spec fields for Jobs, as JSON, such as affinity to the node with the store."
    )
    namespace: str | None = Field(default=None, description="Namespace to manage; by default the operator's own.")
    deny_list_config_map: str | None = Field(
        default=None, description="ConfigMap whose key `denied` is the receiver's deny list."
    )
    backed_up: bool = Field(
        default=False, description="Whether backups are scheduled. If so, a metric reports the time of the last one."
    )
    signing: Signing | None = None
    metrics_port: MetricsPort = 0
    log_level: LogLevel = "info"
    poll_seconds: float = Field(
        default=5, gt=0, description="Interval in seconds at which the store is scanned for new data from hospitals."
    )
    grace_seconds: float = Field(
        default=86400, ge=0, description="Seconds after which files that no resource refers to are deleted."
    )
