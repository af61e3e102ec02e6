import errno
import os

import pytest

from datavector.utils.paths import exists, glob, is_dir, is_file


@pytest.fixture
def tree(tmp_path):
    for name in ("a/one.json", "a/.two.json", "a/b/three.json", "c/one.json", "four"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "link").symlink_to("a")
    (tmp_path / "dangling").symlink_to("gone")
    (tmp_path / "loop").symlink_to("loop")
    return tmp_path


def fail_with(monkeypatch, function, path, code):
    original = getattr(os, function)

    def failing(target, *arguments, **keywords):
        if target == path:
            raise OSError(code, os.strerror(code))
        return original(target, *arguments, **keywords)

    monkeypatch.setattr(os, function, failing)


@pytest.mark.parametrize("name", ["a", "four", "four/below", "gone", "link", "dangling", "loop", "null\0byte"])
def test_answers_are_those_of_pathlib(tree, name):
    path = tree / name
    assert (exists(path), is_file(path), is_dir(path)) == (path.exists(), path.is_file(), path.is_dir())


@pytest.mark.parametrize("pattern", ["*", "*/*", "*/one.json", "a/*.json", "a/[!.]*", "four", "gone/*", "four/*"])
def test_matches_are_those_of_pathlib(tree, pattern):
    assert sorted(glob(tree, pattern)) == sorted(tree.glob(pattern))


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE, errno.EACCES])
@pytest.mark.parametrize("check", [exists, is_file, is_dir])
def test_unreadable_file_is_not_missing(tree, monkeypatch, check, code):
    fail_with(monkeypatch, "stat", tree / "four", code)
    with pytest.raises(OSError, match=os.strerror(code)):
        check(tree / "four")


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE])
def test_failing_folder_is_not_empty(tree, monkeypatch, code):
    fail_with(monkeypatch, "listdir", tree / "a", code)
    with pytest.raises(OSError, match=os.strerror(code)):
        glob(tree, "*/one.json")


def test_forbidden_folder_is_skipped(tree, monkeypatch):
    fail_with(monkeypatch, "listdir", tree / "a", errno.EACCES)
    assert glob(tree, "[ac]/one.json") == [tree / "c/one.json"]
