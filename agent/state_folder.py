"""The layout of an agent's state folder.

ledger.jsonl            disclosure ledger: everything that was sent, and the hospital's decisions
vector.safetensors      the data vector, with its noise
vector.json             its announcement: the metadata that is sent first (digest, size, image counts)
identity.json           the hospital's name, its confirmed withdrawals, and the secrets of its noise; never sent
policy.json             the aggregator's merge policy, as of the agent's last start
bases/<hex>/            base models
images/, training/      cache of decoded images; checkpoints, the trained weights and the own model; never sent
test-part               the fraction of patients that the hospital holds out to evaluate releases
catalogue.sqlite        the images and patients, with their splits, uses, objections and exclusions: see agent.catalogue
new-catalogue           made by a person, to give up a lost catalogue
files.json              the digests and DICOM headers of the listed files, so that they are not read again
data.json               the settings `data` of the last consent check, of which the catalogue has only a digest
restarts                how many trainings in a row exclusions have ended
answers.json            which evaluation reports were sent before the last exclusion of an image
uses-manifest           exists once the images were read through a manifest
again/<hash>/           one folder per retraining that the aggregator requests: training/, vector, starting weights
visit/                  the release that is being evaluated or judged
releases.json           the folders into which releases were fetched
revoked/                an empty file for each release that is known to be revoked: see agent.releases.revoked_versions
evaluation.*            local report on the newest release, as HTML, JSON and CSV
baselines/              cached outputs of networks, for that report and for the personalised model
personalised/           the model to serve in this hospital: see agent.releases.personalised_folder; never sent
personalised.json       what it was fitted from
signer.key              signs it
judged.json             the releases that were judged on the held-out patients: see agent.releases.judgements
post/                   an air-gapped hospital's pending requests and replies: see agent.transport.offline_spool
lock, patients.lock     held by the running agent; and by whoever changes the catalogue
reserve                 space for a withdrawal on a full disk: see datavector.utils.disk_reserve
.datavector-agent       marks the folder as an agent's, and names its format: see agent.migrations
"""

import json
import logging
from collections.abc import Sequence
from pathlib import Path

from google.protobuf.json_format import Parse, ParseError

from agent.transport.disclosure_ledger import Ledger
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import UsageError
from datavector.labels import Classes
from datavector.release import CURRENT_LINK
from datavector.release.personalised import PERSONALISED_FOLDER, SIGNER_FILE, is_personalised
from datavector.training.disk_usage import TUNED_WEIGHTS_FILE
from datavector.utils.paths import is_dir, is_file
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo

logger = logging.getLogger(__name__)

AGENT = "agent"  # the owner's name in the folder's marker file
BACKUP_FILES = (
    "ledger.jsonl",
    "catalogue.sqlite",
    "identity.json",
    "releases.json",
    "policy.json",
    "test-part",
    "uses-manifest",
    "answers.json",
    f".datavector-{AGENT}",  # says whether a restored folder must be migrated
)
OLD_RECORDS = ("roster.json", "taught.json", "patients.json")  # up to 0.23; an older backup has the last two
OWN_MODEL_FILE = "own-{}.safetensors"
# These may precede the first start: a server or a `patient` command may have run earlier.
UNCLAIMED_FILES = (*BACKUP_FILES, *OLD_RECORDS, PERSONALISED_FOLDER, "patients.lock", "new-catalogue", "data.json")


class StateFolder:
    """The paths in a state folder, which need not exist yet, and its ledger."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.ledger = Ledger(root / "ledger.jsonl")
        self.vector = root / "vector.safetensors"
        self.announcement = root / "vector.json"
        self.identity = root / "identity.json"
        self.policy = root / "policy.json"
        self.images = root / "images"
        self.training = root / "training"
        self.tuned_weights = self.training / TUNED_WEIGHTS_FILE
        self.test_split_marker = root / "test-part"
        self.catalogue = root / "catalogue.sqlite"
        self.catalogue_lock = root / "patients.lock"
        self.new_catalogue_marker = root / "new-catalogue"
        self.known_files = root / "files.json"
        self.data_settings = root / "data.json"
        self.restarts = root / "restarts"
        self.answers = root / "answers.json"
        self.manifest_marker = root / "uses-manifest"
        self.retrainings = root / "again"
        self.evaluation_folder = root / "visit"
        self.evaluation_weights = self.evaluation_folder / "weights.safetensors"
        self.releases = root / "releases.json"
        self.page = root / "evaluation.html"
        self.baselines = root / "baselines"
        self.personalised = root / PERSONALISED_FOLDER
        self.personalised_outputs = self.baselines / PERSONALISED_FOLDER
        self.last_fit = root / "personalised.json"
        self.judgements = root / "judged.json"
        self.signer_key = root / "signer.key"
        self.signer_certificate = self.personalised / SIGNER_FILE
        self.lock = root / "lock"

    @property
    def serves_personalised_model(self) -> bool:
        return is_personalised((self.personalised / CURRENT_LINK).resolve().name)

    def base(self, digest: str) -> Path:
        """The folder of a base model."""
        return self.root / "bases" / digest.removeprefix("sha256:")

    def own_model(self, sha256: str) -> Path:
        """The file of the *own model*: the weights behind a first vector, without noise, with a head fitted here."""
        return self.training / OWN_MODEL_FILE.format(sha256[:16])

    def find_own_model(self, base: BaseModelFolder, vector: VectorInfo) -> Path | None:
        """Return the own model's file, if `vector` is of this base model. A retired one's training fitted a head."""
        path = self.tuned_weights if base.is_retired else self.own_model(vector.sha256)
        return path if vector.base_digest == base.digest and is_file(path) else None

    def read_announcement(self) -> VectorInfo:
        """Read the announcement of the first vector; an empty one if there is none."""
        return read_stored(self.announcement, VectorInfo()) or VectorInfo()

    def release_folders(self) -> list[str]:
        """Read the list of folders into which releases were fetched. A damaged list is deleted."""
        try:
            return list(map(str, json.loads(self.releases.read_bytes())))
        except OSError:
            return []
        except ValueError:
            self.releases.unlink()
            logger.warning(
                "%s was damaged: fetch your releases again, or their revocation is not reported", self.releases
            )
            return []

    def require_exists(self) -> None:
        """Raise UsageError if the folder is missing."""
        if not is_dir(self.root):
            raise UsageError(
                f"the state folder {self.root.absolute()} is no folder",
                remedy="give the agent's own with --state or --config; if it is lost, make an empty one",
            )


def announced_counts(announcement: VectorInfo, classes: Classes) -> Sequence[int]:
    """Return the training images per class, as announced with a vector; all 0 if there is no vector, or no counts."""
    return announcement.class_counts or [0] * len(classes)


def read_stored[Stored: (PolicyInfo, VectorInfo)](path: Path, message: Stored) -> Stored | None:
    """Parse a JSON file into `message`. Return None if the file is missing or damaged."""
    try:
        return Parse(path.read_text(encoding="utf-8"), message, ignore_unknown_fields=True)
    except FileNotFoundError:
        return None
    except (ParseError, ValueError) as error:
        logger.warning("%s cannot be read and is recreated (%s)", path, " ".join(str(error).split()))
        return None
