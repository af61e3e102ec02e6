"""An agent's state folder.

ledger.jsonl            all that left, and the hospital's decisions
vector.safetensors      the vector that was trained from the base model
vector.json             its announcement
policy.json             the policy at the last start
bases/<hex>/            base models
images/, training/      decoded images, and what training leaves
test-part               an empty file; if it is there, some patients never teach, and releases are tried on them
taught.json             digests of the patients and files that have taught a vector
again/<hash>/           each further training, laid out like this folder, with the network from which it goes on
visit/                  the release that is looked at
frequencies.json        how many patients have each class
releases.json           the folders into which releases were fetched
evaluation.html         what the newest release does at this hospital, for people there
post/                   letters of a hospital without a connection: see agent.transport.offline_spool
lock                    held by the agent that works here
.datavector-agent       the mark that the folder is an agent's
"""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

from google.protobuf.json_format import Parse, ParseError

from agent.transport.disclosure_ledger import Ledger
from datavector.errors import UsageError
from datavector.utils.console import print_line
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo

AGENT = "agent"  # the owner of a state folder

Stored = TypeVar("Stored", PolicyInfo, VectorInfo)


class State:
    """The files of a state folder, which need not be there, and its ledger."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.ledger = Ledger(root / "ledger.jsonl")
        self.vector = root / "vector.safetensors"
        self.announcement = root / "vector.json"
        self.policy = root / "policy.json"
        self.images = root / "images"
        self.training = root / "training"
        self.test_part = root / "test-part"
        self.taught = root / "taught.json"
        self.further = root / "again"
        self.visit = root / "visit"
        self.frequencies = root / "frequencies.json"
        self.releases = root / "releases.json"
        self.page = root / "evaluation.html"
        self.lock = root / "lock"

    def base(self, digest: str) -> Path:
        """The folder of a base model."""
        return self.root / "bases" / digest.removeprefix("sha256:")

    def demand(self) -> None:
        """Raises UsageError if the folder is not there."""
        if not self.root.is_dir():
            raise UsageError(
                f"the state folder {self.root.absolute()} is no folder",
                remedy="give the agent's own with --state or --config; if it is lost, make an empty one",
            )


def read_stored(path: Path, message: Stored) -> Stored | None:
    """Fills a message from an earlier start's file. Returns None if that is absent, damaged or of a newer version."""
    try:
        return Parse(path.read_text(encoding="utf-8"), message)
    except FileNotFoundError:
        return None
    except (ParseError, ValueError) as error:
        print_line(f"{path} cannot be read and is made anew ({' '.join(str(error).split())})")
        return None
