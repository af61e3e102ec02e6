"""Download and caching of the base model: the pretrained classifier that all hospitals fine-tune."""

import shutil

from agent.state_folder import StateFolder
from agent.transport.client import Client
from datavector.artifacts.base_model import DIGEST_PATTERN, DISTRIBUTED_FILES, BaseModelFolder
from datavector.errors import BaseModelError, ProtocolError
from datavector.utils.fs import fsync, locked
from datavector.utils.paths import is_dir
from datavector.wire.v1.exchange_pb2 import PolicyInfo


def load_or_fetch_base(state: StateFolder, client: Client, policy: PolicyInfo) -> tuple[BaseModelFolder, str]:
    """Load a policy's base model from the state folder, downloading it if needed. Its digest is always verified.

    Args:
        policy: the aggregator's description of a merge policy, which lists the base model's digest and files.

    Returns:
        The base model, and its source for the log, such as "cached" or "fetched".
    """
    digest = policy.base_digest
    # The digest becomes a folder name below, so it must not be able to name another path.
    if not DIGEST_PATTERN.fullmatch(digest):
        raise ProtocolError(
            f"policy {policy.name} names its base model {digest!r}", remedy="do not trust it: ask the aggregator's team"
        )
    if sorted(file.name for file in policy.base_files) != sorted(DISTRIBUTED_FILES):
        raise ProtocolError(
            f"policy {policy.name} announces a base model of other files than {' and '.join(DISTRIBUTED_FILES)}",
            remedy="do not trust it: ask the aggregator's team",
        )
    folder = state.base(digest)
    folder.parent.mkdir(exist_ok=True)
    # `agent --preflight` may download the same model while an agent is running.
    with locked(folder.with_suffix(".lock")):
        try:
            return BaseModelFolder.load(folder, digest=digest), "cached"
        except BaseModelError as error:
            source = f"fetched again, as {error.message}" if is_dir(folder) else "fetched"
        partial = folder.with_suffix(".partial")
        for file in policy.base_files:
            client.fetch(file, partial / file.name, base_digest=digest)
        # Verify the download before it replaces the cached folder.
        BaseModelFolder.load(partial, digest=digest)
        shutil.rmtree(folder, ignore_errors=True)
        partial.rename(folder)
        fsync(folder.parent)
        return BaseModelFolder.load(folder, digest=digest), source
