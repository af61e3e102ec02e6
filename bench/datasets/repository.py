"""Read the files of one commit from a git server, through a shallow partial clone that holds only those files."""

import io
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from datavector.errors import DataVectorError
from datavector.utils.console import print_line

GITHUB = "https://github.com/{owner}/{name}.git"
FILES_PER_FETCH = 1000  # GitHub throttles by the number of requests; an interruption loses one fetch
FETCH_SETTINGS = (
    "remote.origin.promisor=true",
    "protocol.version=2",  # lets a client ask for single objects
    "fetch.negotiationAlgorithm=noop",  # or the server assumes that we have the files of the commit that we have
    "gc.auto=0",
    "maintenance.auto=false",
    "http.lowSpeedLimit=1000",  # bytes per second; a stalled transfer fails instead of hanging
    "http.lowSpeedTime=120",
)
LOCAL_UPLOAD_PACK = "git -c uploadpack.allowFilter=true upload-pack"  # git's default sends whole commits


@dataclass(frozen=True)
class Source:
    """A commit of a public repository, by its full hash. Git verifies every file against that hash."""

    owner: str
    name: str
    commit: str

    def url(self, template: str = GITHUB) -> str:
        return template.replace("{owner}", self.owner).replace("{name}", self.name)


@dataclass(frozen=True)
class RepositoryFile:
    """A file of a commit, which may not be downloaded yet. `blob` is git's hash of its content."""

    repository: Repository
    path: PurePosixPath
    blob: str


class Repository:
    """The local clone of a source. The caller must ensure that no other process uses `cache`.

    Args:
        cache: the folder that holds the clones.
        mirror: the URL or path of the repository, with the placeholders {owner} and {name}.
    """

    def __init__(self, source: Source, cache: Path, mirror: str) -> None:
        self.source = source
        self._url = os.path.expanduser(source.url(mirror))  # noqa: PTH111  Path would shorten the // of a URL
        self._folder = cache / source.owner / f"{source.name}.git"

    def fetch_commit(self) -> None:
        """Download the commit and its list of files, unless the clone has them."""
        if not shutil.which("git"):
            raise DataVectorError("git is not installed", remedy="install git 2.29 or newer")
        self._folder.mkdir(parents=True, exist_ok=True)
        for lock in self._folder.rglob("*.lock"):  # left by a git that was killed
            lock.unlink()
        self._git("init", "--bare", "--object-format=sha1")
        ref = f"refs/pinned/{self.source.commit}"
        if not self._git("for-each-ref", ref):
            print_line(f"fetching commit {self.source.commit[:8]} of {self._url}")
            self._fetch([f"{self.source.commit}:{ref}"], "--depth=1")

    def list_files(self, path: str) -> list[RepositoryFile]:
        """List the files at or below a path, in the order of their names."""
        files = []
        for entry in self._git("ls-tree", "-r", "-z", self.source.commit, path).split(b"\0")[:-1]:
            attributes, _, name = entry.decode().partition("\t")
            files.append(RepositoryFile(self, PurePosixPath(name), blob=attributes.split()[2]))
        if not files:
            raise DataVectorError(
                f"commit {self.source.commit} of {self._url} has no {path}", remedy="pin a commit that has it"
            )
        return files

    def read_file(self, path: str) -> bytes:
        (content,) = self.read_files(self.list_files(path))
        return content

    def read_files(self, files: Sequence[RepositoryFile]) -> Iterator[bytes]:
        """Yield the content of each file. Those that the clone lacks are downloaded in batches."""
        local_objects = self._git("cat-file", "--batch-all-objects", "--batch-check=%(objectname)")
        downloaded = set(local_objects.decode().split())
        for start in range(0, len(files), FILES_PER_FETCH):
            blobs = [file.blob for file in files[start : start + FILES_PER_FETCH]]
            missing = sorted(set(blobs) - downloaded)
            if missing:
                self._fetch(missing)
                downloaded.update(missing)
            contents = io.BytesIO(self._git("cat-file", "--batch", lines=blobs))
            for blob in blobs:
                header = contents.readline().split()  # hash, type, size
                if header[1] != b"blob":
                    raise DataVectorError(
                        f"{self._folder} lacks the object {blob}", remedy="delete that folder and run the command again"
                    )
                yield contents.read(int(header[2]))
                contents.readline()

    def _fetch(self, refspecs: Sequence[str], *options: str) -> None:
        # The URL is not stored in the clone, so that no other git command downloads anything.
        settings = [f"remote.origin.url={self._url}", *FETCH_SETTINGS]
        if Path(self._url).is_dir():
            settings.append(f"remote.origin.uploadpack={LOCAL_UPLOAD_PACK}")
        setting_options = [word for setting in settings for word in ("-c", setting)]
        command = ["fetch", "--quiet", "--no-tags", "--no-write-fetch-head", "--filter=blob:none", *options]
        result = self._run([*setting_options, *command, "--stdin", "origin"], refspecs)
        if result.returncode:
            raise DataVectorError(
                f"cannot fetch commit {self.source.commit} of {self._url} ({_describe_failure(result)})",
                remedy="run the command again to resume, or give --mirror with a copy that has this commit's files",
            )

    def _git(self, *arguments: str, lines: Sequence[str] = ()) -> bytes:
        result = self._run(arguments, lines)
        if result.returncode:
            raise DataVectorError(
                f"git {arguments[0]} failed in {self._folder} ({_describe_failure(result)})",
                remedy="check that git is 2.29 or newer, delete that folder and run the command again",
            )
        return result.stdout

    def _run(self, arguments: Sequence[str], lines: Sequence[str]) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            ["git", f"--git-dir={self._folder}", *arguments],
            input="".join(f"{line}\n" for line in lines).encode(),
            capture_output=True,
            check=False,
            env={**os.environ, "GIT_TERMINAL_PROMPT": "0"},  # GitHub asks for a password if a repository is gone
        )


def _describe_failure(result: subprocess.CompletedProcess[bytes]) -> str:
    lines = result.stderr.decode(errors="replace").strip().splitlines()
    return " ".join(lines[:2]).strip() or f"exit code {result.returncode}"
