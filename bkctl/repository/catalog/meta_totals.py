"""Sum the file counts and sizes in a backupmeta as a stream, as it may list millions of files."""

from __future__ import annotations

from array import array
from itertools import pairwise

from msgspec import Struct

from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import KeyRange
from bkctl.repository.backup_dir.table_scope import TableScope, read_table_scope
from bkctl.repository.backupmeta.br_compat import (
    backup_start_ts,
    detect_layout,
    is_by_br_of_tables,
    is_own,
    least_br,
)
from bkctl.repository.backupmeta.meta import PARTIAL_RESULT
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.backupmeta.schema_message import SchemaEntry
from bkctl.repository.catalog.file_stats import FileTotals, parse_origin

_MAX_FAMILIES = 64
_BUCKETS = 256


class MetaTotals(Struct, frozen=True):
    """A summary of a backupmeta file: the backup's file count, sizes and header fields.

    Timestamps are TSOs, and sizes are in bytes.

    - `families`: the column families of a RawKV backup.
    - `window`: the key range of a RawKV backup, if it has exactly one.
    - `store_id`: the store in all file names; None if they differ or if br backed up tables.
    - `layout`: `raw`, `txn`, `full` or `none`; determines which br command can restore it.
    - `least_br`: the oldest br version that can read the backup, or empty if all can.
    - `is_partial`: keys are missing because the store was corrupt.
    - `is_own`: bkctl wrote the backup.
    - `sha256`: the hash of backupmeta.
    - `tables`: the databases and tables of a table backup taken by br.
    - `is_log`: this is a br log backup, which has a start timestamp but no end.
    """

    cluster_id: int
    start_version: int
    end_version: int
    is_raw_kv: bool
    backup_size: int
    totals: FileTotals
    families: tuple[str, ...]
    window: KeyRange | None
    store_id: int | None
    layout: str
    least_br: str = ""
    is_partial: bool = False
    is_own: bool = False
    api_version: int = 0
    sha256: bytes = b""
    tables: TableScope | None = None
    is_log: bool = False


def read_meta_totals(backup_dir: BackupDir) -> MetaTotals:
    """Read a backup's file count, sizes and header properties from its backupmeta.

    Raise UsageError if the backup is missing or unfinished, and CorruptionError if its metadata is
    corrupt.
    """
    sums = _Sums()
    head, sha256 = backup_dir.walk_meta(sums)
    if sums.has_duplicate_names():
        raise CorruptionError(
            f"{backup_dir.where}: {META_NAME}: the metadata lists a file twice, so it is corrupt"
        )
    by_br = is_by_br_of_tables(head.br_version, is_raw_kv=head.is_raw_kv, is_txn_kv=head.is_txn_kv)
    is_log = by_br and bool(head.start_version) and not (head.end_version or sums.files)
    tables = None
    if by_br and not is_log:
        is_empty = bool(head.br_version) and not sums.files
        tables = read_table_scope(backup_dir, backup_start_ts(head), is_empty_of_br=is_empty)
    return MetaTotals(
        cluster_id=head.cluster_id,
        start_version=backup_start_ts(head),
        end_version=head.end_version,
        is_raw_kv=head.is_raw_kv,
        backup_size=head.backup_size,
        totals=FileTotals(sums.files, sums.total_kvs, sums.total_bytes, sums.size),
        families=tuple(sorted(sums.families)),
        window=sums.window if sums.raw_ranges == 1 else None,
        # br backs up a cluster, even if the leaders of a few tables are all on one store.
        store_id=sums.stores.pop() if len(sums.stores) == 1 and tables is None else None,
        layout=detect_layout(head),
        least_br=least_br(detect_layout(head), has_bare_database=sums.has_bare_database),
        is_partial=head.backup_result == PARTIAL_RESULT,
        is_own=is_own(head.br_version),
        api_version=head.api_version,
        sha256=sha256,
        tables=tables,
        is_log=is_log,
    )


class _Sums:
    """Adds up the file counts and sizes in a backupmeta without keeping its entries in memory.

    Only an 8-byte hash of each file name is kept, to detect duplicates.
    """

    def __init__(self) -> None:
        self.files = self.total_kvs = self.total_bytes = self.size = self.raw_ranges = 0
        self.has_bare_database = False
        self.stores: set[int | None] = set()
        self.families: set[str] = set()
        self.window: KeyRange | None = None
        self._hashes = [array("Q") for _ in range(_BUCKETS)]

    def is_new(self, name: str) -> bool:
        """Record the hash of a file name, so that `has_duplicate_names` can check it later.

        Always return True, which tells the backupmeta parser to accept the name.
        """
        number = hash(name) & 0xFFFFFFFFFFFFFFFF
        self._hashes[number % _BUCKETS].append(number)
        return True

    def has_duplicate_names(self) -> bool:
        """Return whether the metadata listed a file name twice.

        Only hashes are compared, so a false positive is possible (about 1e-7 for a million names).
        """
        return any(
            first == second for bucket in self._hashes for first, second in pairwise(sorted(bucket))
        )

    def add_file(self, file: backup_pb2.File, index: int = 0) -> None:
        self.files += 1
        self.total_kvs += file.total_kvs
        self.total_bytes += file.total_bytes
        self.size += file.size
        if len(self.stores) < 2:
            origin = parse_origin(file.name.rpartition("/")[2])
            self.stores.add(origin.store_id if origin else None)

    def add_object(self, entry: backup_pb2.File, index: int) -> None:
        """Ignore a metadata index file, which does not count towards the totals."""

    def add_schema(self, entry: SchemaEntry) -> None:
        self.has_bare_database |= not entry.has_table

    def add_raw_range(self, raw_range: backup_pb2.RawRange) -> None:
        self.raw_ranges += 1
        self.families.add(raw_range.cf)
        if len(self.families) > _MAX_FAMILIES:
            raise CorruptionError(
                f"the metadata lists more than {_MAX_FAMILIES} column families, so it is corrupt"
            )
        if self.raw_ranges == 1:
            self.window = KeyRange(raw_range.start_key, raw_range.end_key)
