"""Key bounds in a log's metadata that are corrupt, but valid, hide no value unnoticed."""

import pytest

from bkctl.history.sources.log import log_history
from bkctl.pitr.log.backup import open_log
from bkctl.storage.local import LocalStorage
from tests.support.br.log_migrations import compact, migrate
from tests.support.br.table_backups import row_key
from tests.support.history.logs import ROWS, write_log
from tests.support.pitr.scenes import FULL, entry


def read(folder, *, is_listing=False, expects=False):
    """Return the old values of the rows that changed after the first update, and the notes."""
    log = open_log(LocalStorage(folder / "log"))
    with log_history(LocalStorage(folder / "repo"), log, 50, None) as history:
        if is_listing:
            history.limit_audits()
        if expects:
            history.expect([ROWS])
        return [e.before for e in history.changed(ROWS.start_key, ROWS.end_key)], history.notes


@pytest.fixture
def busy(monkeypatch):
    monkeypatch.setattr("bkctl.history.sources.log._MOST_AUDITED_PARTS", 1)


@pytest.mark.parametrize("expects", [False, True])
@pytest.mark.parametrize("value", [b"v", b"v" * 300], ids=["short", "long"])
@pytest.mark.parametrize("lowest", [row_key(FULL, 1), entry(FULL, 1)], ids=["row", "index"])
def test_an_undo_finds_the_old_value(tmp_path, busy, lowest, value, expects):
    write_log(tmp_path, lowest, value)
    assert read(tmp_path, expects=expects) == ([value + b"20"], [])


def test_an_undo_finds_the_old_value_in_a_compacted_log(tmp_path):
    write_log(tmp_path, row_key(FULL, 1), b"v")
    compact(tmp_path / "log", 15, 30)
    migrate(tmp_path / "log")
    assert read(tmp_path) == ([b"v20"], [])


def test_a_listing_finds_the_old_value_in_a_quiet_table(tmp_path):
    write_log(tmp_path, row_key(FULL, 1), b"v")
    assert read(tmp_path, is_listing=True) == ([b"v20"], [])


def test_a_listing_of_a_busy_table_states_its_assumption(tmp_path, busy):
    write_log(tmp_path, row_key(FULL, 1), b"v")
    (note,) = read(tmp_path, is_listing=True, expects=True)[1]
    assert "key ranges in the log's metadata were not checked" in str(note)
