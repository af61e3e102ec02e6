"""Copies the status and the releases of an aggregator's store to this machine, which may not be its node."""

import io
import os
import subprocess
import tarfile

# The inbox comes first: an upload that has left it is then in the view.
ARCHIVE = "cd /store && tar -cf - --hard-dereference $(ls -Ud inbox view.json overview releases)"


def mirror_store(space, folder):
    """Update `folder` file by file, so that a server can keep reading it."""
    with tarfile.open(fileobj=io.BytesIO(space.until(lambda: _archive(space)))) as archive:
        for member in sorted(archive, key=tarfile.TarInfo.issym):  # a link only once its release is complete
            path = folder / member.name
            unfinished = folder / "unfinished"
            if member.isdir():
                path.mkdir(parents=True, exist_ok=True)
            elif member.issym():
                unfinished.symlink_to(member.linkname)
                unfinished.replace(path)
            else:
                content = archive.extractfile(member).read()
                if not path.exists() or path.read_bytes() != content:
                    unfinished.write_bytes(content)
                    unfinished.replace(path)
                os.utime(path, (member.mtime, member.mtime))
        current = {folder / name for name in archive.getnames()}
    for path in sorted(set(folder.rglob("*")) - current, reverse=True):
        if path.is_dir() and not path.is_symlink():
            path.rmdir()
        else:
            path.unlink()


def _archive(space):
    """Return nothing if a file changed while it was read."""
    kubectl = [space.cluster.program, f"--kubeconfig={space.cluster.kubeconfig}", f"--namespace={space.name}"]
    command = [*kubectl, "exec", "deployment/aggregator-receiver", "--", "sh", "-c", ARCHIVE]
    result = subprocess.run(command, capture_output=True)
    assert not result.returncode or b"tar: " in result.stderr, result.stderr
    return b"" if result.returncode else result.stdout
