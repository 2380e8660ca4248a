"""Tests which source of changes the options select."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.tidb.made import MadeTidb
from tests.tidb.stores import START_TS


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ((), "no source of changes"),
        (("--db", "a", "--storage", "b"), "--db and --storage cannot be used together"),
        (("--db", "a", "--log", "b"), "--db and --log cannot be used together"),
        (("--log", "a"), "--log requires --storage"),
        (("--pd", "unused", "--storage", "b"), "cannot be used together without --log"),
    ],
)
def test_conflicting_options_are_refused(args: tuple[str, ...], message: str) -> None:
    outcome = bkctl("changes", "--start-ts", "-1h", *args)
    assert outcome.code == 2
    assert message in outcome.stderr


def test_the_command_line_overrides_a_configured_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with TikvStore(tmp_path / "store") as store:
        start_ts = MadeTidb(store, START_TS).mark()
    (tmp_path / "empty").mkdir()
    monkeypatch.setenv("BKCTL_STORAGE", str(tmp_path / "empty"))
    monkeypatch.setenv("BKCTL_DB", str(tmp_path / "store"))
    changes = "changes", "--start-ts", start_ts
    assert bkctl(*changes, "--db", tmp_path / "store").code == 0
    assert "backup" in bkctl(*changes, "--storage", tmp_path / "empty").stderr
    refused = bkctl(*changes, "--db", tmp_path / "store", "--gc-safe-point", start_ts + 1)
    assert refused.code == 2
    assert f"the GC safe point is {start_ts + 1}" in refused.stderr
