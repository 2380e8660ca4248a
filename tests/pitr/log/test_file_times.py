"""Test which `.meta` files a read fetches, with the names of each TiKV release."""

from __future__ import annotations

import pytest

from bkctl.errors import DamagedBackupError
from bkctl.pitr.log import part_index
from bkctl.pitr.log.file_times import ALL_TIMES, TimestampRange, times_of
from tests.support.pitr.daily_logs import DAY, NAMES, START, UUID, daily_log
from tests.support.pitr.small_logs import ROW, read


@pytest.mark.parametrize("release", NAMES)
def test_only_the_metadata_of_a_time_is_fetched(tmp_path, monkeypatch, release):
    daily_log(tmp_path, NAMES[release])
    fetched, read_parts = [], part_index.read_parts
    monkeypatch.setattr(
        part_index, "read_parts", lambda *given: fetched.append(given[1]) or read_parts(*given)
    )
    ts = START + 10 * DAY
    assert read(tmp_path, ts - 1, ts) == [(ROW, ts, ts - 1, "P", b"x" * 300)]
    assert len(fetched) == 2
    next(tmp_path.rglob(f"{ts}-*.log")).unlink()
    with pytest.raises(DamagedBackupError, match="is missing"):
        read(tmp_path, ts - 1, ts)


@pytest.mark.parametrize("before", [0, 1])
def test_a_resolved_timestamp_that_lags_hides_no_file(tmp_path, before):
    ts = START + 10 * DAY
    daily_log(tmp_path, NAMES["6.5 to 8.5.2"], stalled=ts - before)
    assert read(tmp_path, ts - 1, ts) == [(ROW, ts, ts - 1, "P", b"x" * 300)]


def test_names_that_prove_nothing_have_all_times():
    for name in ("1-0", f"0-{UUID}", NAMES["8.5.3"].format(first=9, last=8), "newer"):
        assert times_of(f"v1/backupmeta/{name}.meta") == ALL_TIMES
    assert times_of(f"v1/20261399/00/1/5-{UUID}.log") == ALL_TIMES
    assert times_of(f"v1/20251231/23/1/5-{UUID}.log") == TimestampRange(5, START - 1)
