"""Workers get the files of a backup chain from their jobs or the cache, not from its metadata."""

from __future__ import annotations

import pytest

from bkctl.repository.backup_dir.stored_backup import StoredBackup
from bkctl.source.worker.main import JobRun
from tests.support.backup_schedule import LONG, Nights
from tests.support.console import bkctl
from tests.support.inline_execution import at_once

__all__ = ["at_once"]
pytestmark = pytest.mark.usefixtures("at_once")


@pytest.fixture
def files_of_jobs(monkeypatch):
    """Return a list that collects, for each job, the names of the backups whose files it gets.

    Also make a job fail if it reads a backup's metadata itself.
    """
    found, run, start = [], JobRun.run, JobRun.__init__

    def noting(self, job, *words):
        found.append({layer.name for each in job.excerpts for layer in each.layers})
        start(self, job, *words)

    def without_metadata(self):
        with monkeypatch.context() as patch:
            patch.delattr(StoredBackup, "load_meta")
            patch.delattr(StoredBackup, "read_report")
            run(self)

    monkeypatch.setattr("bkctl.repository.catalog.cache._MIN_METADATA_BYTES", 0)
    monkeypatch.setattr(JobRun, "__init__", noting)
    monkeypatch.setattr(JobRun, "run", without_metadata)
    return found


def test_a_comparison_with_the_base_and_a_merge_load_no_metadata(tmp_path, files_of_jobs):
    nights = Nights(tmp_path, gc_safe_point=None)
    nights.put(b"a", 1, LONG)
    nights.put(b"b", 2)
    nights.back_up("full", 10)
    nights.remove(b"b", 2)
    nights.put(b"c", 11, LONG)
    nights.back_up("next", 20)
    nights.store.close()
    assert bkctl("merge", "--storage", nights.repository, "--name", "merged").code == 0
    assert files_of_jobs == [set(), set(), {"full", "next"}]
    assert nights.shown("next") == nights.shown("merged") == {b"a": LONG, b"c": LONG}
