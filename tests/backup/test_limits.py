"""A backup whose metadata cannot fit is refused before its scan."""

import pytest

from bkctl.backup.publish import report
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


def test_too_many_ranges_are_refused_before_anything_is_written(
    sample_store, tmp_path, monkeypatch
):
    monkeypatch.setattr(report, "MAX_ENTRIES", 7)
    source = "--db", sample_store.path, "--region-map", sample_store.region_map
    done = bkctl("backup", *source, "--storage", tmp_path / "repo")
    assert (done.code, "the limit is 7" in " ".join(done.stderr.split())) == (2, True)
    assert not list(tmp_path.glob("repo/*/backup.lock"))
