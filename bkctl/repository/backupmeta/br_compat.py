"""Which of br's commands an archive is laid out for; `docs/br.md` has what each of them wants.

raw    is_raw_kv
txn    is_txn_kv
full   neither: tables of TiDB, which br and bkctl say the collations of
none   neither, and no tables: transactional, as bkctl wrote it before it marked that
"""

from __future__ import annotations

from bkctl.codec.proto import backup_pb2
from bkctl.store.datadir.store_ident import API_V2

RAW, TXN, FULL, NONE = "raw", "txn", "full", "none"
_READERS = {
    RAW: "br restore raw",
    TXN: "br restore txn",
    FULL: "br restore full, db or table",
    NONE: "older layout",
}
_OWN_WRITER = "bkctl "
_READS_BARE_DATABASES = "6.1"


def is_own(br_version: str) -> bool:
    """Whether bkctl wrote an archive, by what that says of its writer."""
    return br_version.startswith(_OWN_WRITER)


def is_by_br_of_tables(br_version: str, *, is_raw_kv: bool, is_txn_kv: bool) -> bool:
    """Return whether `br backup full`, `db` or `table` wrote a backup, which has only tables."""
    return not (is_own(br_version) or is_raw_kv or is_txn_kv)


def start_of(head: backup_pb2.BackupMeta) -> int:
    """The timestamp after which an archive begins; 0 for a full one.

    br takes what begins at its own end for full, as its first versions wrote it.
    """
    is_full = head.start_version == head.end_version and not is_own(head.br_version)
    return 0 if is_full else head.start_version


def least_br(layout: str, *, has_bare_database: bool) -> str:
    """The oldest version of br that reads an archive, if not every one does.

    Older ones end at a database without tables: they read the table's JSON, and there is none.
    """
    return _READS_BARE_DATABASES if layout == FULL and has_bare_database else ""


def reader_of(layout: str, api_version: int, *, is_encrypted: bool, least: str = "") -> str:
    """What of br reads an archive of this layout; `least` as `least_br` gives it."""
    # br takes backupmeta for encrypted, too, and misjudges the regions of raw pairs of API V2.
    is_tricky = is_encrypted or (layout == RAW and api_version == API_V2)
    since = f" of br {least} or newer" if least else ""
    hint = ", but see docs/br.md" if is_tricky and layout != NONE else ""
    return f"{_READERS[layout]}{since}{hint}"


def layout_of(head: backup_pb2.BackupMeta) -> str:
    """The layout of an archive, by the small fields of its backupmeta."""
    if head.is_raw_kv:
        return RAW
    if head.is_txn_kv:
        return TXN
    return NONE if is_own(head.br_version) and not head.new_collations_enabled else FULL
