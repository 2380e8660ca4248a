"""Every command reads the backups that a real br took of a real TiKV cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.console import bkctl
from tests.support.oracles import require_shared

pytestmark = pytest.mark.thorough

KVS = {"full": 213_719, "raw": 3_184}


@pytest.fixture(params=list(KVS))
def archive(request: pytest.FixtureRequest) -> Path:
    path = require_shared() / "br-tikv9" / str(request.param)
    if not path.is_dir():
        pytest.skip("the archives of br 5.3 and TiKV 9 are not at hand")
    return path


def test_real_backups_are_valid_and_can_be_restored(archive: Path, tmp_path: Path) -> None:
    assert f"{KVS[archive.name]:,} kvs" in bkctl("list", "--storage", archive).stdout
    assert "encrypted" not in bkctl("show", archive.name, "--storage", archive).stdout
    assert bkctl("copy", archive, tmp_path / "copies").code == 0
    verified = bkctl("verify", "--level", "deep", "--jobs", 1, "--storage", tmp_path / "copies")
    assert verified.code == 0, verified.stdout
    assert f"{KVS[archive.name]:,} keys" in verified.stderr
    assert bkctl("restore", "--storage", archive, "--to", tmp_path / "restored").code == 0
    found = bkctl("scan", "--storage", archive, "--limit", 3_184, "--json").document
    assert len(found["pairs"]) == 3_184


@pytest.mark.parametrize("archive", ["full"], indirect=True)
def test_rows_are_found_by_their_tables_names(archive: Path) -> None:
    answers = [
        bkctl("get", key, "--storage", archive, "--json").document
        for key in ("shop.orders_r7", "t61_r7")
    ]
    assert answers[0] == answers[1]
    assert answers[0]["commit_ts"] == 471323157642084353
    assert bkctl("get", "mysql.user_r1", "--storage", archive).code == 0
    refused = bkctl("merge", "--storage", archive)
    assert refused.code == 2
    assert "table schemas in br's metadata" in refused.stderr
