"""Determine which br restore command can read a backup; `docs/br.md` has their requirements.

raw    is_raw_kv is set
txn    is_txn_kv is set
full   neither is set: TiDB tables, with the collation setting recorded
none   neither is set and there are no tables: transactional data from early bkctl releases
"""

from __future__ import annotations

from bkctl.codec.proto import backup_pb2
from bkctl.store.datadir.store_ident import API_V2

RAW, TXN, FULL, NONE = "raw", "txn", "full", "none"
_READERS = {
    RAW: "br restore raw",
    TXN: "br restore txn of br 7.1 or newer",
    FULL: "br restore full, db or table",
    NONE: "older layout",
}
_OWN_WRITER = "bkctl "
REPLAYED = f"{_OWN_WRITER}log replay"
REPLAYED_TABLES = f"{REPLAYED} of tables"
"""The `br_version` of the temporary backup that continues br's backup of tables with a log."""
_READS_BARE_DATABASES = "6.1"


def is_own(br_version: str) -> bool:
    """Return whether the `br_version` field of a backupmeta says that bkctl wrote it."""
    return br_version.startswith(_OWN_WRITER)


def is_by_br_of_tables(br_version: str, *, is_raw_kv: bool, is_txn_kv: bool) -> bool:
    """Return whether a backup is a TiDB table backup taken by `br backup full`, `db` or `table`."""
    return not (is_own(br_version) or is_raw_kv or is_txn_kv)


def backup_start_ts(head: backup_pb2.BackupMeta) -> int:
    """Return a backup's start timestamp, which is 0 for a full backup.

    Early br versions marked a full backup by setting the start equal to the end.
    """
    is_full = head.start_version == head.end_version and not is_own(head.br_version)
    return 0 if is_full else head.start_version


def least_br(layout: str, *, has_bare_database: bool) -> str:
    """Return the oldest br version that can read a backup, or "" if all versions can.

    `layout` is the kind of backup: `raw`, `txn`, `full` (TiDB tables) or `none`.
    `has_bare_database` means that the backup has a database without tables. Older br versions fail
    on such a database, because they try to parse its empty table JSON.
    """
    return _READS_BARE_DATABASES if layout == FULL and has_bare_database else ""


def describe_br_reader(
    layout: str, api_version: int, *, is_half_encrypted: bool, least: str = ""
) -> str:
    """Return a phrase that names the br command that can restore a backup, like "br restore raw".

    `layout` is the kind of backup: `raw`, `txn`, `full` (TiDB tables) or `none`. `least` is the
    oldest br version that can read the backup, or "" if all versions can. `is_half_encrypted` means
    that only the data is encrypted, as by bkctl 0.23 or earlier.
    """
    # br expects backupmeta to be encrypted too, and computes wrong Regions for API V2 RawKV data.
    is_tricky = is_half_encrypted or (layout == RAW and api_version == API_V2)
    since = f" of br {least} or newer" if least else ""
    hint = ", but see docs/br.md" if is_tricky and layout != NONE else ""
    return f"{_READERS[layout]}{since}{hint}"


def detect_layout(head: backup_pb2.BackupMeta) -> str:
    """Return a backup's layout (`raw`, `txn`, `full` or `none`) from its backupmeta header.

    The layout determines which br restore command can read the backup.
    """
    if head.is_raw_kv:
        return RAW
    if head.is_txn_kv:
        return TXN
    return NONE if is_own(head.br_version) and not head.new_collations_enabled else FULL
