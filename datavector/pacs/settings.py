"""The settings of a node for an archive. Nobody may send, and nothing is sent, but where they say so."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

from pydantic import Field

from datavector.config import Section

Title = Annotated[str, Field(pattern=r"^[A-Za-z0-9_. -]{1,16}$")]
HostPort = Annotated[str, Field(pattern=r"^([A-Za-z0-9_.-]+|\[[0-9a-fA-F:]+\]):[0-9]{1,5}$")]


PREFIX = "DATAVECTOR_ARCHIVE_"


class Tls(Section):
    """TLS in both directions: whoever sends must have a certificate of the authority, too."""

    certificate: Path = Field(description="PEM file of the node's certificate.")
    key: Path = Field(description="PEM file of its private key.")
    ca: Path = Field(description="PEM file of the authority that has signed the archive's certificate.")


class Peer(Section):
    """Where results go."""

    title: Title = Field(description="The archive's AE title.")
    address: HostPort = Field(description="Its host:port, such as pacs.example.org:104.")


class ArchiveSettings(Section):
    """The settings of a node."""

    folder: Path = Field(description="Folder of this node alone, where studies wait until they are answered.")
    results: Peer
    senders: Mapping[Title, str] = Field(
        min_length=1, description='Who may send studies: AE titles, each with its address, such as PACS = "10.0.0.7".'
    )
    title: Title = Field(default="DATAVECTOR", description="The node's own AE title.")
    listen: HostPort = Field(default="127.0.0.1:11112", description="Where it takes studies, as host:port.")
    tls: Tls | None = None
    model: str = Field(default="", description="The model to ask, where `datavector serve` has several.")
    series: str = Field(default="", description="SeriesDescription to take of each study; see `datavector predict`.")
    quiet_seconds: float = Field(
        default=60, gt=0, description="A study is complete when nothing of it has come for so long."
    )
    require_release: bool = Field(
        default=True, description="A transfer that ends without A-RELEASE is incomplete, and its study gets no score."
    )
