"""Import of a base model into a store, from a folder or a tar archive."""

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


def test_import_stores_base_model_and_returns_matching_resource(store, small_base):
    text = import_base(small_base.path, store)
    resource = BaseModelResource.parse(yaml.safe_load(text))
    assert Store(store).base(resource.spec.artifact_digest).digest == small_base.digest
    assert (resource.name, resource.spec.classes) == ("small", small_base.classes)


def test_base_model_import_is_idempotent(store, small_base):
    assert import_base(small_base.path, store) == import_base(small_base.path, store)


def test_import_into_mistyped_path_creates_no_store(tmp_path, small_base):
    with pytest.raises(UsageError, match="sotre is not an aggregator's store"):
        import_base(small_base.path, tmp_path / "sotre")
    assert not (tmp_path / "sotre").exists()


def tar_of(folder, *options):
    return subprocess.run(["tar", "-cf", "-", *options], cwd=folder, capture_output=True, check=True).stdout


def tar_header(name, kind=tarfile.REGTYPE, size=0):
    member = tarfile.TarInfo(name)
    member.type, member.size, member.linkname = kind, size, "elsewhere"
    return member.tobuf(tarfile.GNU_FORMAT)


def files_in(folder):
    return {path.name for path in folder.rglob("*") if path.is_file() and path.name != "lock"}


def test_tar_of_folder_or_of_its_contents_is_imported(store, small_base):
    archives = (tar_of(small_base.path.parent, small_base.path.name), tar_of(small_base.path, "-z", "."))
    assert {import_archive(io.BytesIO(archive), store) for archive in archives} == {import_base(small_base.path, store)}
    assert not files_in(store / "bases" / ".import")


def test_archive_import_ignores_path_traversal_and_symlink_members(store, small_base, tmp_path):
    unsafe_members = (
        tar_header("../../../../escaped") + tar_header(f"{tmp_path}/escaped") + tar_header("link", tarfile.SYMTYPE)
    )
    import_archive(io.BytesIO(unsafe_members + tar_of(small_base.path, ".")), store)
    assert not [*tmp_path.rglob("escaped"), *tmp_path.rglob("link")]


def test_truncated_archive_imports_nothing(store, small_base):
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
        (tar_header("graph.onnx", tarfile.SYMTYPE), BaseModelError),
        (tar_header("base.json", tarfile.LNKTYPE), BaseModelError),
        (tar_header("other/base.json"), BaseModelError),
        (tar_header("name", tarfile.GNUTYPE_LONGNAME, 1 << 32), BaseModelError),
        (tar_header("base.safetensors", size=1 << 60), DiskFull),
        (b"no tar at all", BaseModelError),
    ],
    ids=["symlink", "hard link", "two models", "huge header", "huge file", "text"],
)
def test_invalid_archive_imports_nothing(store, small_base, start, error):
    with pytest.raises(error):
        import_archive(io.BytesIO(start + tar_of(small_base.path, ".")), store)
    assert not files_in(store / "bases")
