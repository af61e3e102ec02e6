"""Download pretrained weights from huggingface.co: first the small files that describe them, then the weights."""

import glob
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from datavector.checkpoints.locate import INDEX_SUFFIX, choose_checkpoint_name, list_shard_names
from datavector.errors import ArtifactError, BaseModelError, DataVectorError
from datavector.utils.console import print_line
from datavector.utils.extras import requires_extra
from datavector.utils.fs import translate_disk_full

MAX_TIMEOUT_SECONDS = 24 * 3600  # the HTTP client overflows at 25 days, and some machines set years to mean "never"


@dataclass(frozen=True)
class Snapshot:
    """One commit of a repository in the Hugging Face cache.

    Attributes:
        checkpoint: the checkpoint file or shard index. It may not exist before `download_weights`.
        is_offline: the Hub did not answer, so the cache is used as it is.
    """

    repository: str
    checkpoint: Path
    is_offline: bool = False

    @property
    def commit(self) -> str:
        return self.checkpoint.parent.name

    def download_weights(self) -> None:
        """Download the checkpoint and its shards. Files that are complete are not downloaded again."""
        if self.is_offline:
            return
        with _translate_errors(self.repository, self.commit):
            _download(self.repository, self.commit, [self.checkpoint.name])
            if self.checkpoint.name.endswith(INDEX_SUFFIX):
                _download(self.repository, self.commit, list_shard_names(self.checkpoint))


def open_snapshot(repository: str, revision: str, metadata_files: Collection[str]) -> Snapshot:
    """Choose a repository's checkpoint as in a local folder, and download only those `metadata_files` that it has.

    Raises:
        BaseModelError: the repository is missing, gated or unreachable, or has no single checkpoint.
    """
    hub = _import_hub()
    print_line(f"using the weights of huggingface.co/{repository}")
    with _translate_errors(repository, revision):
        try:
            info = hub.HfApi().model_info(repository, revision=revision, timeout=hub.constants.HF_HUB_ETAG_TIMEOUT)
        except Exception:
            cached_checkpoint = _find_cached_checkpoint(repository, revision)
            if cached_checkpoint is None:
                raise
            return Snapshot(repository, cached_checkpoint, is_offline=True)
        names = [sibling.rfilename for sibling in info.siblings if "/" not in sibling.rfilename]
        try:
            checkpoint_name = choose_checkpoint_name(names, f"huggingface.co/{repository}")
        except ArtifactError as error:
            raise BaseModelError(error.message, remedy=f"download what you need, and {error.remedy}") from error
        folder = _download(repository, revision, metadata_files)
    return Snapshot(repository, folder / checkpoint_name)


def _import_hub() -> ModuleType:
    with requires_extra("base", "downloading weights needs a package that is not installed"):
        import huggingface_hub
        from huggingface_hub import constants
        from huggingface_hub.utils.tqdm import disable_progress_bars
    if not sys.stderr.isatty():
        disable_progress_bars()
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, MAX_TIMEOUT_SECONDS)
    module: ModuleType = huggingface_hub
    return module


def _download(repository: str, revision: str, names: Iterable[str]) -> Path:
    patterns = [glob.escape(name) for name in names]
    return Path(_import_hub().snapshot_download(repository, revision=revision, allow_patterns=patterns))


def _find_cached_checkpoint(repository: str, revision: str) -> Path | None:
    try:
        folder = Path(
            _import_hub().snapshot_download(repository, revision=revision, allow_patterns=[], local_files_only=True)
        )
        return folder / choose_checkpoint_name([file.name for file in folder.iterdir()], str(folder))
    except FileNotFoundError, ArtifactError:
        return None


@contextmanager
def _translate_errors(repository: str, revision: str) -> Iterator[None]:
    from huggingface_hub import constants
    from huggingface_hub.errors import GatedRepoError, HfHubHTTPError, RepositoryNotFoundError, RevisionNotFoundError

    try:
        with translate_disk_full(Path(constants.HF_HUB_CACHE)):
            yield
    except GatedRepoError as error:  # a subclass of RepositoryNotFoundError
        raise BaseModelError(
            f"{repository} is a gated repository",
            remedy=f"request access at https://huggingface.co/{repository}, and once it is granted, set HF_TOKEN to an "
            "access token of that account",
        ) from error
    except (RepositoryNotFoundError, RevisionNotFoundError) as error:
        raise BaseModelError(
            f"{repository}@{revision} is neither a public repository on huggingface.co nor a local folder",
            remedy="check the name and the revision; for a private repository, set HF_TOKEN",
        ) from error
    except DataVectorError:
        raise
    except Exception as error:  # the HTTP client raises its own types for proxy and connection errors
        cause = error.__cause__ or error  # the Hub's client calls every rejection a bad connection
        is_denied = isinstance(cause, HfHubHTTPError) and cause.response.status_code in (401, 403)
        detail = " ".join(str(getattr(cause, "server_message", None) or cause).split())[:300]
        advice = (
            "check that the token in HF_TOKEN may read gated repositories, and any proxy" if is_denied else "try again"
        )
        raise BaseModelError(
            f"{repository}@{revision} cannot be downloaded from huggingface.co ({detail})",
            remedy=f"{advice}; or download the weights, the JSON files and README.md on another machine, and give "
            "their folder with --weights",
        ) from error
