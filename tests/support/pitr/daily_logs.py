"""Write a log backup of several days, with the file names of each TiKV release."""

from __future__ import annotations

import uuid
from datetime import UTC, datetime
from pathlib import Path

from bkctl.codec.tso import compose
from bkctl.codec.varint import encode_uvarint
from tests.support.br.log_migrations import all_metadata, write
from tests.support.br.log_writer import LogWriter
from tests.support.pitr.small_logs import ROW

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
        hour = datetime.fromtimestamp((ts >> 18) // 1000, UTC)
        data, file.path = (folder / file.path), f"v1/{hour:%Y%m%d/%H}/1/{ts}-{UUID}.log"
        write(folder, file.path, data.read_bytes())
        new = pattern.format(
            resolved=START + 1 if ts == stalled else ts, first=ts, last=ts, store=1
        )
        write(folder, f"v1/backupmeta/{new}.meta", metadata.SerializeToString())
        data.unlink()
        (folder / name).unlink()
