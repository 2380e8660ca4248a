"""Test that a published backup has no SST files of ranges that were read again."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.backup.pipeline import take_backup
from bkctl.source.locks import Timeout
from examples.tikv_store import TikvStore
from tests.support.take_backup import Quiet, files_of, request


@pytest.mark.thorough
def test_files_of_a_range_that_was_read_again_are_removed(tmp_path: Path) -> None:
    folder = tmp_path / "repo" / "b"
    with TikvStore(tmp_path / "store") as tikv:
        tikv.must_prewrite_put(b"z", b"v", b"z", 10)

        def end_lock(event: str) -> None:
            if event == "range_failed":
                (folder / f"1_1_1_{'0' * 64}_1_write.sst").write_bytes(b"of the first attempt")
                tikv.must_commit(b"z", 10, 20)

        ticks = iter(range(1000))
        timeout = Timeout(100, lambda: next(ticks), lambda seconds: None)
        asked = request(tikv.path, folder.parent, end_ts=100, name="b", wait_locks=timeout)
        report = take_backup(asked, Quiet(end_lock))
    assert (report.status, report.total_kvs) == ("ok", 1)
    named = {file.name for file in files_of(folder.parent, "b")}
    assert {path.name for path in folder.glob("*.sst")} == named
