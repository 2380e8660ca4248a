"""Test which `.meta` files a read fetches, with the names of each TiKV release."""

from __future__ import annotations

import uuid
from datetime import datetime, timezone
from pathlib import Path

import pytest

from bkctl.codec.tso import compose
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import DamagedBackupError
from bkctl.pitr.log import part_index
from bkctl.pitr.log.file_times import ALL_TIMES, TimestampRange, times_of
from tests.pitr.log.test_backup import ROW, read
from tests.support.br.log_migrations import all_metadata, write
from tests.support.br.log_writer import LogWriter

DAY, START = compose(86_400_000), compose(1_767_225_600_000)
UUID = uuid.UUID(int=7)
NAMES = {
    "6.5 to 8.5.2": "{resolved}-" + str(UUID),
    "8.5.3": "{last:016X}-{first:016X}-{first:016X}-{last:016X}",
    "8.5.5 without PD": "{last:016X}-{first:016X}-{first:016X}-{last:016X}-SYNTHETIC1F2E",
    "8.5.6": "{last:016X}{store:016X}-d{first:016X}l{first:016X}u{last:016X}",
    "8.5.7": "{last:016X}{store:016X}-d{first:016X}l{first:016X}u{last:016X}p{store:016X}",
}


def daily_log(folder: Path, pattern: str, stalled: int = -1) -> None:
    """Write a commit every other day, whose long value is in a flush of its own."""
    log = LogWriter(folder, START)
    for ts in range(START + 2 * DAY, START + 20 * DAY, 2 * DAY):
        log.record("default", ROW, ts - 1, b"x" * 300)
        log.flush()
        log.record("write", ROW, ts, b"P" + encode_uvarint(ts - 1))
        log.flush()
    log.finish(START + 20 * DAY)
    for name, metadata in all_metadata(folder).items():
        [file] = metadata.file_groups
        ts = file.parts[0].min_ts
        hour = datetime.fromtimestamp((ts >> 18) // 1000, timezone.utc)
        data, file.path = (folder / file.path), f"v1/{hour:%Y%m%d/%H}/1/{ts}-{UUID}.log"
        write(folder, file.path, data.read_bytes())
        new = pattern.format(
            resolved=START + 1 if ts == stalled else ts, first=ts, last=ts, store=1
        )
        write(folder, f"v1/backupmeta/{new}.meta", metadata.SerializeToString())
        data.unlink()
        (folder / name).unlink()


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
