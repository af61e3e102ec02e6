"""The aggregator's settings, from aggregator.toml, DATAVECTOR_AGGREGATOR_* environment variables and flags.

In Kubernetes the aggregator is two processes. The receiver reads DATAVECTOR_RECEIVER_*, and the operator reads
DATAVECTOR_OPERATOR_*. `make values` copies the descriptions below to the Helm chart's values, and `make reference` to
docs/reference.md.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from pydantic import Field, Json, model_validator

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
    """The release-signing key."""

    certificate: Path = Field(description="PEM file of the certificate that signs releases.")
    key: Path = Field(description="PEM file of its private key; keep it outside the store.")


class SigningSettings(Section):
    """Settings of a process that publishes releases. It signs them, or is told not to."""

    signing: Signing | None = None
    unsigned: bool = Field(
        default=False,
        description="Publish releases without a signature, in place of `signing`. Clients then need `--unsigned`, and "
        "cannot detect a forged release.",
    )

    @model_validator(mode="after")
    def _require_one_choice(self) -> Self:
        if self.signing and self.unsigned:
            raise ConfigError("both signing and unsigned are set", remedy="set unsigned = false, to sign releases")
        if not self.signing and not self.unsigned:
            raise ConfigError(
                "no key is set to sign releases",
                remedy="set signing.certificate and signing.key to releases.crt and releases.key of `datavector certs "
                "init`, or set unsigned = true to publish releases that clients cannot verify",
            )
        return self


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


class ClusterReceiverSettings(ReceiverSettings):
    """Settings of the standalone receiver process in a cluster."""

    store: Path = Field(
        description="Folder for all persistent data: base models, vectors, versions and releases. A folder with other "
        "files is rejected."
    )
    metrics_port: MetricsPort = 0
    log_format: LogFormat = "text"
    log_level: LogLevel = "info"


class AggregatorSettings(SigningSettings, ClusterReceiverSettings):
    """Settings of the embedded aggregator, which runs receiver and reconciler in one process without Kubernetes."""

    policy: Path = Field(
        description="YAML file with MergePolicy documents, see docs/coordinate-hospitals.md#merge-policy."
    )
    base: Path | None = Field(default=None, description="Base model to import into the store at start.")
    restore_from: str | None = Field(
        default=None, description="Target of `datavector backup`, from which an empty store is restored at start."
    )


def load_aggregator_settings(file: Path | None, flags: Mapping[str, Any]) -> AggregatorSettings:
    """Load the settings. A folder that the file gives as `restore_from` is relative to the file, like other paths."""
    settings = config.load_settings(AggregatorSettings, file, flags, prefix=PREFIX)
    target = settings.restore_from
    is_overridden = "restore_from" in flags or f"{PREFIX}RESTORE_FROM" in os.environ
    if file is None or is_overridden or not target or URL_SCHEME.match(target):
        return settings
    return settings.model_copy(update={"restore_from": str(file.parent.absolute() / target)})


class OperatorSettings(SigningSettings):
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
    metrics_port: MetricsPort = 0
    log_level: LogLevel = "info"
    poll_seconds: float = Field(
        default=5, gt=0, description="Interval in seconds at which the store is scanned for new data from hospitals."
    )
    grace_seconds: float = Field(
        default=86400, ge=0, description="Seconds after which files that no resource refers to are deleted."
    )
