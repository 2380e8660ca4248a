"""A pattern for `--db` leaves out no store because its disk fails."""

import errno
import os

from tests.support.console import bkctl


def test_a_store_that_cannot_be_examined_is_not_taken_for_a_file(tmp_path, monkeypatch):
    def stat(path, *args, usual=os.stat, **options):
        if str(path).endswith("tikv2"):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return usual(path, *args, **options)

    for name in ("tikv1", "tikv2"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(os, "stat", stat)
    done = bkctl("ranges", "--db", f"{tmp_path}/tikv*")
    assert done.code == 1
    assert "tikv2" in done.stderr
    assert "Input/output error" in done.stderr
