"""The folder `personalised` in an agent's state folder, which `serve` follows.

    current             a link to the model to serve: one of the next two; absent while the release is rejected
    RELEASE/            the aggregator's served release; see datavector.release.states for its later states
    RELEASE.DIGEST/     the personalised model
    rejected/           the releases that this hospital must not serve: see datavector.release.rejections
    signer.crt          the certificate of the agent's signing key

Only the agent adds models. `revocation.end_models` removes them.
"""

import logging
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from agent.transport.disclosure_ledger import Ledger
from agent.transport.erasure_request import overdue_vectors
from datavector.errors import ReleaseError, TryAgain
from datavector.release import CURRENT_LINK
from datavector.release.lineage import read_description
from datavector.release.personalised import is_personalised, release_of
from datavector.release.rejections import REJECTED_FOLDER
from datavector.release.states import link_newest_state, newest_state, version_in
from datavector.utils.fs import locked
from datavector.utils.paths import glob, is_dir

logger = logging.getLogger(__name__)


class PersonalisedFolder:
    """The models in that folder, which need not exist."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.current = root / CURRENT_LINK
        self._lock = root / ".lock"

    @property
    def served(self) -> str:
        """The version that `current` links to; "" if there is none."""
        with suppress(OSError):
            return self.current.resolve(strict=True).name
        return ""

    def releases(self) -> set[str]:
        """The aggregator's versions of which anything is here."""
        return {release_of(version_in(folder.name)) for folder in self._folders()}

    def switch_to(self, version: str) -> None:
        """Serve a complete model, and delete all others but its release."""
        with locked(self._lock):
            if not is_dir(newest_state(self.root / version)):
                raise TryAgain(f"{version} was removed meanwhile", remedy="the next release takes its place")
            link_newest_state(self.current, version)
        self._delete(lambda folder: version_in(folder.name) not in (version, release_of(version)))

    def serve_nothing(self, rejected: str) -> None:
        """Remove `current`, and delete all models but the rejected release, which would only be downloaded again."""
        with locked(self._lock):
            self.current.unlink(missing_ok=True)
        self._delete(lambda folder: version_in(folder.name) != rejected)

    def delete_revoked(self, releases: Collection[str]) -> None:
        self._delete(lambda folder: release_of(version_in(folder.name)) in releases, "its release is revoked")

    def delete_models(self, versions: Collection[str], reason: str) -> None:
        self._delete(lambda folder: version_in(folder.name) in versions, reason)

    def delete_withdrawn(self, ledger: Ledger) -> bool:
        """Delete the personalised models that a withdrawal ends, and return whether there were any.

        None is built while a withdrawal is in force, and `rejoin` calls this first. An erasure's deadline ends them
        even if the aggregator cannot be reached.
        """

        def is_withdrawn(folder: Path) -> bool:
            try:
                description = read_description(folder)
            except ReleaseError, OSError:  # it is incomplete, and the agent may be writing it for another base model
                return ledger.active_withdrawal("") is not None
            base = description["base"]["digest"]
            ended = overdue_vectors(ledger).union(ledger.vectors(withdrawn=True))
            has_withdrawn_network = (base, description["personalised"]["vector"]) in ended
            return has_withdrawn_network or ledger.active_withdrawal(base) is not None

        reason = "this hospital's contribution is withdrawn"
        return self._delete(lambda folder: is_personalised(version_in(folder.name)) and is_withdrawn(folder), reason)

    def _folders(self) -> list[Path]:
        with suppress(PermissionError):  # a client may run beside another user's agent
            folders = [path for path in glob(self.root, "*") if is_dir(path) and not path.is_symlink()]
            return [folder for folder in folders if folder.name != REJECTED_FOLDER]
        return []

    def _delete(self, is_due: Callable[[Path], bool], reason: str = "") -> bool:
        folders = [*filter(is_due, self._folders())]
        for folder in folders:
            with locked(self._lock):  # or the link could just have moved to a successor
                if (served := self.served) and self.current.resolve().is_relative_to(folder.resolve()):
                    self.current.unlink()
                    logger.warning("%s is no longer served, and is deleted: %s", served, reason)
                shutil.rmtree(folder, ignore_errors=True)  # the next poll deletes any remains
        return bool(folders)
