"""A base model comes into a store, with the object that a cluster needs."""

from __future__ import annotations

import gzip
import io
import subprocess
import tarfile

import pytest
import yaml

from aggregator.resources.base_model import BaseModelResource
from aggregator.store.base_model_import import import_archive, import_base
from aggregator.store.files import Store
from datavector.errors import BaseModelError, DiskFull, UsageError


@pytest.fixture
def store(tmp_path):
    return Store(tmp_path / "store").root


def test_the_store_has_the_base_and_the_object_names_it(store, small_base):
    text = import_base(small_base.path, store)
    found = BaseModelResource.parse(yaml.safe_load(text))
    assert Store(store).base(found.spec.artifact_digest).digest == small_base.digest
    assert (found.name, found.spec.classes) == ("small", small_base.classes)


def test_importing_again_changes_nothing(store, small_base):
    assert import_base(small_base.path, store) == import_base(small_base.path, store)


def test_a_mistyped_path_does_not_become_a_store(tmp_path, small_base):
    with pytest.raises(UsageError, match="sotre is not an aggregator's store"):
        import_base(small_base.path, tmp_path / "sotre")
    assert not (tmp_path / "sotre").exists()


def tar_of(folder, *options):
    return subprocess.run(["tar", "-cf", "-", *options], cwd=folder, capture_output=True, check=True).stdout


def header(name, kind=tarfile.REGTYPE, size=0):
    member = tarfile.TarInfo(name)
    member.type, member.size, member.linkname = kind, size, "elsewhere"
    return member.tobuf(tarfile.GNU_FORMAT)


def files_in(folder):
    return {path.name for path in folder.rglob("*") if path.is_file() and path.name != "lock"}


def test_a_tar_of_the_folder_or_of_its_contents_is_imported(store, small_base):
    archives = (tar_of(small_base.path.parent, small_base.path.name), tar_of(small_base.path, "-z", "."))
    assert {import_archive(io.BytesIO(archive), store) for archive in archives} == {import_base(small_base.path, store)}
    assert not files_in(store / "bases" / ".import")


def test_no_path_of_an_archive_is_used(store, small_base, tmp_path):
    strays = header("../../../../escaped") + header(f"{tmp_path}/escaped") + header("link", tarfile.SYMTYPE)
    import_archive(io.BytesIO(strays + tar_of(small_base.path, ".")), store)
    assert not [*tmp_path.rglob("escaped"), *tmp_path.rglob("link")]


def test_a_truncated_archive_imports_nothing(store, small_base):
    archive = tar_of(small_base.path, ".")
    with tarfile.open(fileobj=io.BytesIO(archive)) as opened:
        cuts = [member.offset + extra for member in opened for extra in (0, 100, 520)]
        cuts.append(opened.offset)  # only the end marker is missing
    for truncated in (*(archive[:cut] for cut in cuts), gzip.compress(archive)[:-4]):
        with pytest.raises(BaseModelError):
            import_archive(io.BytesIO(truncated), store)
    assert not files_in(store / "bases")


@pytest.mark.parametrize(
    ("start", "error"),
    [
        (header("graph.onnx", tarfile.SYMTYPE), BaseModelError),
        (header("base.json", tarfile.LNKTYPE), BaseModelError),
        (header("other/base.json"), BaseModelError),
        (header("name", tarfile.GNUTYPE_LONGNAME, 1 << 32), BaseModelError),
        (header("base.safetensors", size=1 << 60), DiskFull),
        (b"no tar at all", BaseModelError),
    ],
    ids=["symlink", "hard link", "two models", "huge header", "huge file", "text"],
)
def test_a_bad_archive_imports_nothing(store, small_base, start, error):
    with pytest.raises(error):
        import_archive(io.BytesIO(start + tar_of(small_base.path, ".")), store)
    assert not files_in(store / "bases")
