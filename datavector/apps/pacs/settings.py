"""The settings of the DICOM listener. It accepts only the configured senders, and sends only to the configured PACS."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

from pydantic import Field

from datavector.config import Section

Title = Annotated[str, Field(pattern=r"^[\x20-\x5B\x5D-\x7E]{1,16}$")]  # PS3.5, 6.2: printable ASCII but the backslash
HostPort = Annotated[str, Field(pattern=r"^([A-Za-z0-9_.-]+|\[[0-9a-fA-F:]+\]):[0-9]{1,5}$")]


PACS_ENV_PREFIX = "DATAVECTOR_PACS_"


class Tls(Section):
    """Mutual TLS: senders must also present a certificate from the CA."""

    certificate: Path = Field(description="PEM file of the DICOM listener's certificate.")
    key: Path = Field(description="PEM file of its private key.")
    ca: Path = Field(description="PEM file of the CA that signed the certificate of the PACS.")


class Peer(Section):
    """The PACS that receives the results."""

    ae_title: Title = Field(description="AE title of the PACS.")
    address: HostPort = Field(description="Its host:port, such as pacs.example.org:104.")


class ArchiveSettings(Section):
    """The settings of the DICOM listener."""

    spool_dir: Path = Field(
        description="Spool folder for this DICOM listener alone, where studies wait for their results."
    )
    results: Peer
    senders: Mapping[Title, str] = Field(
        min_length=1, description='Allowed senders: AE titles, each with its address, such as PACS = "10.0.0.7".'
    )
    ae_title: Title = Field(default="DATAVECTOR", description="AE title of the DICOM listener.")
    listen: HostPort = Field(
        default="127.0.0.1:11112", description="Address at which to receive studies, as host:port."
    )
    tls: Tls | None = None
    model: str = Field(default="", description="The model to use, if `datavector serve` has several.")
    series: str = Field(
        default="", description="SeriesDescription of the series to classify; see `datavector predict`."
    )
    quiet_seconds: float = Field(
        default=60, gt=0, description="A study is complete when none of its files has arrived for this long."
    )
    require_release: bool = Field(
        default=True, description="A transfer that ends without A-RELEASE is incomplete, and its study gets no score."
    )
