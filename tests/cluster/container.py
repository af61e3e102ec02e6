"""Runs a Pod's container as a local process, with local folders for its mounts and a file for its log."""

import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path

from tests.cluster.status import Object, now

PROJECT = Path(__file__).parents[2]
MESSAGE_BYTES = 4096


class NoSuchVolume(Exception):
    """A Pod mounts a claim that has no local folder, or an unsupported kind of volume."""


class Container:
    """The process of a Pod's first container, started by the constructor.

    A mount path, and the path of the termination log, are replaced by local paths in the command, the arguments and
    the environment. A command that begins with "python" runs this Python with the project on its path.

    Attributes:
        pod, uid: The Pod's name and UID.
        started_at: A Kubernetes timestamp.
        log: The file with its stdout and stderr.
    """

    def __init__(
        self,
        pod: Object,
        folder: Path,
        *,
        volumes: Mapping[str, Path],
    ) -> None:
        """Start the process.

        Raises:
        NoSuchVolume: a volume has no local folder.
        OSError: the command cannot be run.
        """
        spec = pod["spec"]["containers"][0]
        self.pod: str = pod["metadata"]["name"]
        self.uid: str = pod["metadata"]["uid"]
        self._folder = folder / pod["metadata"]["namespace"] / f"{self.pod}-{self.uid[:8]}"
        self._folder.mkdir(parents=True, exist_ok=True)
        self.log = self._folder / "log"
        self._termination_log = self._folder / "termination-log"
        self._signalled: set[int] = set()
        self._lock = threading.Lock()

        mounts = self._mounts(pod, volumes)
        temporary = mounts.get("/tmp") or _ensure_folder(self._folder / "tmp")
        paths = {**mounts, spec.get("terminationMessagePath", "/dev/termination-log"): self._termination_log}
        command = [_localize_paths(item, paths) for item in (*spec.get("command", ()), *spec.get("args", []))]
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(temporary),
            "TMPDIR": str(temporary),
            "PYTHONPATH": str(PROJECT),
        }
        environment |= {item["name"]: _localize_paths(_env_value(item, pod), paths) for item in spec.get("env", [])}
        if command and re.fullmatch(r"python[\d.]*", command[0]):
            command[0] = sys.executable
        if not command:
            raise OSError("the Pod names no command, and its image is not looked into")
        self.started_at = now()
        with self.log.open("wb") as output:
            self._process = subprocess.Popen(
                command,
                cwd=temporary,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def exit_code(self) -> int | None:
        """The exit code as a container reports it (128 + the signal if it was killed), or None while it runs."""
        with self._lock:
            code = self._process.poll()
        return 128 - code if code is not None and code < 0 else code

    def send(self, sig: int, *, once: bool = False) -> None:
        """Signal the process group. With `once`, do not repeat a signal that was already sent."""
        with self._lock:
            if not (once and sig in self._signalled) and self._process.poll() is None:
                self._signalled.add(sig)
                os.killpg(self._process.pid, sig)

    def kill(self) -> None:
        """Kill the process, and wait for it to exit."""
        self.send(signal.SIGKILL)
        self._process.wait()

    def message(self, *, from_log: bool) -> str:
        """Return the termination message. With `from_log`, fall back to the end of the log."""
        message = self._termination_log.read_bytes() if self._termination_log.exists() else b""
        if not message and from_log:
            message = self.log.read_bytes()[-MESSAGE_BYTES // 2 :]
        return message[:MESSAGE_BYTES].decode(errors="replace")

    def _mounts(self, pod: Object, volumes: Mapping[str, Path]) -> dict[str, Path]:
        """Return the local folder of each mount path."""
        sources = {volume["name"]: volume for volume in pod["spec"].get("volumes", [])}
        folders = {}
        for mount in pod["spec"]["containers"][0].get("volumeMounts", []):
            local = self._local_folder(sources[mount["name"]], volumes)
            if local:
                folders[mount["mountPath"].rstrip("/")] = local / mount.get("subPath", "")
        return folders

    def _local_folder(self, volume: Object, volumes: Mapping[str, Path]) -> Path | None:
        if "persistentVolumeClaim" in volume:
            claim = volume["persistentVolumeClaim"]["claimName"]
            if claim not in volumes:
                raise NoSuchVolume(f'persistentvolumeclaim "{claim}" not found')
            return volumes[claim]
        if secret := volume.get("secret", {}).get("secretName"):
            if secret not in volumes:
                raise NoSuchVolume(f'secret "{secret}" not found')
            return volumes[secret]
        if "emptyDir" in volume:
            return _ensure_folder(self._folder / "volumes" / volume["name"])
        if "projected" in volume:
            return None  # the service account's token, which no test process reads
        raise NoSuchVolume(f'volume "{volume["name"]}" is of a kind that is not known here')


def _localize_paths(text: str, paths: Mapping[str, Path]) -> str:
    """Replace container paths by local ones, in one pass because a local path may look like a container path."""
    longest_first = "|".join(re.escape(path) for path in sorted(paths, key=len, reverse=True))
    return re.sub(rf"(?<![\w./-])(?:{longest_first})(?![\w.-])", lambda match: str(paths[match[0]]), text)


def _env_value(variable: Object, pod: Object) -> str:
    """Return an environment variable's value, resolving a `fieldRef` to the Pod's metadata."""
    field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath", "")
    if field.startswith("metadata."):
        return str(pod["metadata"][field.removeprefix("metadata.")])
    return str(variable.get("value", ""))


def _ensure_folder(folder: Path) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    return folder
