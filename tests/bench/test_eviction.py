from __future__ import annotations

import os
from pathlib import Path

import pytest

from bkctl.bench.eviction import evict
from bkctl.errors import UsageError
from bkctl.process.files.page_cache import cached_pages

SIZE = 1 << 16


def is_cached(path: Path) -> bool:
    with path.open("rb") as file:
        pages = cached_pages(file.fileno(), 0, SIZE)
    if pages is None:
        pytest.skip("the kernel does not report which pages are cached")
    return 1 in pages


def test_only_the_files_in_the_directory_are_evicted(tmp_path: Path) -> None:
    inside, outside = tmp_path / "store" / "db" / "1.sst", tmp_path / "other"
    inside.parent.mkdir(parents=True)
    (inside.parent / "empty").touch()
    for path in (inside, outside):
        path.write_bytes(bytes(SIZE))
    try:
        evict(tmp_path / "store")
    except UsageError:
        pytest.skip("the temporary directory is in memory")
    assert (is_cached(inside), is_cached(outside)) == (False, True)


def test_files_that_stay_in_memory_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_bytes(bytes(SIZE))
    assert is_cached(tmp_path / "file")
    monkeypatch.setattr(os, "posix_fadvise", lambda *arguments: None)
    with pytest.raises(UsageError, match="the files stay in memory"):
        evict(tmp_path)
