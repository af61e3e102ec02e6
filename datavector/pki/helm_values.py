"""The Helm values that the aggregator's team sends to a hospital together with its certificate."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass

from datavector.errors import UsageError

LOOPBACK_NAMES = ("localhost", "127.0.0.1")
# Certificates from `certs init` of 0.22.0 and before have this name, although nobody asked for it.
_UNASKED_NAME = "site-receiver.datavector.svc"
PORT = 8443

_ADDRESS = re.compile(r"([A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?|\[[0-9a-fA-F:.]+\]):[1-9][0-9]{0,4}")
_POLICY = re.compile(r"[a-z0-9]([a-z0-9.-]{0,50}[a-z0-9])?")
_IMAGE = re.compile(
    r"(?P<repository>([A-Za-z0-9.-]+:[0-9]+/)?[a-z0-9][a-z0-9._/-]*)"
    r"(:(?P<tag>[A-Za-z0-9_.-]{1,128}))?"
    r"(@(?P<digest>sha256:[0-9a-f]{64}))?"
)


@dataclass(frozen=True)
class AgentValues:
    """Values for the agent's Helm chart. Empty fields keep the chart's defaults.

    Attributes:
        address: the aggregator's host:port.
        image: the agent's image, as REPOSITORY[:TAG][@DIGEST].
        policy: name of the aggregator's merge policy in which the hospital takes part.

    Raises:
        UsageError: the chart would reject a value.
    """

    hospital: str
    address: str = ""
    image: str = ""
    policy: str = ""

    def __post_init__(self) -> None:
        for option, value, pattern, example in (
            ("--address", self.address, _ADDRESS, f"merge.example.org:{PORT}"),
            (
                "--image",
                self.image,
                _IMAGE,
                "registry.example.org/datavector-agent, with :TAG or @sha256:... to pin it",
            ),
            ("--policy", self.policy, _POLICY, "brain-mri"),
        ):
            if value and not pattern.fullmatch(value):
                raise UsageError(f"{option} {value!r} is malformed", remedy=f"write it like {example}")

    def as_yaml(self) -> str:
        """Render the values file. Values use JSON syntax, because `certs` must also run without PyYAML."""
        image = _IMAGE.fullmatch(self.image)
        values = {
            "aggregator": self.address,
            "hospital": self.hospital,
            "tls": {"secret": f"{self.hospital}-tls"},
            "policy": self.policy,
            "image": image and image.groupdict(default=""),  # an empty digest overrides the chart's default digest
        }
        lines = [f"{name}: {json.dumps(value)}\n" for name, value in values.items() if value]
        return "# Values of the chart datavector-agent, written by `datavector certs sign`.\n" + "".join(lines)


def split_address(address: str) -> tuple[str, int]:
    """Return the host, without brackets, and the port of the option --address."""
    host, _, port = address.rpartition(":")
    if not _ADDRESS.fullmatch(address) or int(port) > 65535:
        raise UsageError(f"--address {address!r} is malformed", remedy=f"write it like merge.example.org:{PORT}")
    return host.strip("[]"), int(port)


def default_address(server_names: Sequence[str]) -> str:
    """Guess the address that hospitals connect to from the aggregator's server names; empty if there are none.

    Public names are preferred, then Kubernetes Service names, then loopback.
    """
    if not server_names:
        return ""
    host = min(
        server_names,
        key=lambda name: (name in LOOPBACK_NAMES, name == _UNASKED_NAME, name.endswith((".svc", ".cluster.local"))),
    )
    return f"[{host}]:{PORT}" if ":" in host else f"{host}:{PORT}"
