"""What `datavector init` notes beside a start kit's CA, so that a later hospital gets the same settings."""

import json
import tomllib
from pathlib import Path
from typing import NamedTuple

from datavector.errors import UsageError
from datavector.utils.fs import read_text, reject_newer_format, write_json
from datavector.utils.paths import glob, is_file

FORMAT = "datavector-kit/1"
FILE = "kit.json"


class KitRecord(NamedTuple):
    """A start kit's choices.

    Attributes:
        address: the aggregator's host:port, as hospitals reach it.
        is_trial: the kit has the hospitals' private keys.
    """

    address: str
    is_trial: bool

    def write(self, authority: Path) -> None:
        write_json(authority / FILE, {"format": FORMAT, "address": self.address, "trial": self.is_trial})

    @classmethod
    def read(cls, authority: Path) -> KitRecord | None:
        """Read the record in a CA's folder; None outside a kit. In a kit of 0.23.0, a hospital's settings tell."""
        path = authority / FILE
        try:
            if is_file(path):
                content = json.loads(read_text(path))
                reject_newer_format(path, content, FORMAT, UsageError)
                return cls(str(content["address"]), content["trial"] is True)
            for path in sorted(glob(authority.absolute().parent, "*/agent.toml")):
                copy = path.with_name("certs") / "ca.crt"
                has_this_ca = is_file(copy) and copy.read_bytes() == (authority / "ca.crt").read_bytes()
                if has_this_ca and (address := tomllib.loads(read_text(path)).get("aggregator")):
                    return cls(str(address), is_file(authority / f"{path.parent.name}.key"))
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            raise UsageError(
                f"the aggregator's address cannot be read from {path} ({error})", remedy="correct that file"
            ) from error
        return None
