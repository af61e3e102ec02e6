import hashlib
import os
from unittest.mock import patch

from datavector.utils import digest_cache
from datavector.utils.digest_cache import cached_sha256
from datavector.utils.fs import IO_BLOCK_BYTES


def test_file_is_hashed_once_and_again_after_a_change_that_keeps_its_size_and_mtime(tmp_path):
    path = tmp_path / "model"
    path.write_bytes(bytes(IO_BLOCK_BYTES))
    before = path.stat()
    with patch.object(digest_cache, "sha256_file", wraps=digest_cache.sha256_file) as hash_file:
        assert cached_sha256(path) == cached_sha256(path) == hashlib.sha256(bytes(IO_BLOCK_BYTES)).hexdigest()
    assert hash_file.call_count == 1
    while path.stat().st_ctime_ns == before.st_ctime_ns:
        path.write_bytes(b"x" * IO_BLOCK_BYTES)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert cached_sha256(path) == hashlib.sha256(b"x" * IO_BLOCK_BYTES).hexdigest()
