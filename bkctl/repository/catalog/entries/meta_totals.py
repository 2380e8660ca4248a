"""Sum the file counts and sizes in a backupmeta as a stream, as it may list millions of files."""

from __future__ import annotations

from array import array
from itertools import pairwise

from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import KeyRange
from bkctl.repository.backup_dir.table_scope import TableScope, read_table_scope
from bkctl.repository.backupmeta.br_compat import backup_start_ts, is_by_br_of_tables
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.backupmeta.schema_message import SchemaEntry
from bkctl.repository.catalog.entries.file_stats import parse_origin

_MAX_FAMILIES = 64
_BUCKETS = 256


class MetaTotals:
    """Adds up the file counts and sizes in a backupmeta without keeping its entries in memory.

    Only an 8-byte hash of each file name is kept while reading, to detect duplicates.

    - `head`, `sha256`: the header fields and the hash of backupmeta.
    - `families`: the column families of a RawKV backup.
    - `window`: the key range of a RawKV backup, if it has exactly one.
    - `store_id`: the store in all file names; None if they differ or if br backed up tables.
    - `tables`: the databases and tables of a table backup taken by br.
    - `is_log`: this is a br log backup, which has a start timestamp but no end.
    """

    def __init__(self, backup_dir: BackupDir) -> None:
        """Read a backup's backupmeta.

        Raise UsageError if the backup is missing or unfinished, and CorruptionError if its metadata
        is corrupt.
        """
        self.files = self.total_kvs = self.total_bytes = self.size = self.raw_ranges = 0
        self.has_bare_database = False
        self._stores: set[int | None] = set()
        self.families: set[str] = set()
        self.window: KeyRange | None = None
        self._hashes = [array("Q") for _ in range(_BUCKETS)]
        head, self.sha256 = backup_dir.walk_meta(self)
        if self._has_duplicate_names():
            raise CorruptionError(
                f"{backup_dir.where}: {META_NAME}: the metadata lists a file twice, so it is "
                "corrupt"
            )
        self._hashes.clear()
        self.head, self.start_ts = head, backup_start_ts(head)
        by_br = is_by_br_of_tables(
            head.br_version, is_raw_kv=head.is_raw_kv, is_txn_kv=head.is_txn_kv
        )
        self.is_log = by_br and bool(head.start_version) and not (head.end_version or self.files)
        self.tables: TableScope | None = None
        if by_br and not self.is_log:
            is_empty = bool(head.br_version) and not self.files
            self.tables = read_table_scope(backup_dir, self.start_ts, is_empty_of_br=is_empty)
        # br backs up a cluster, even if the leaders of a few tables are all on one store.
        self.store_id = (
            self._stores.pop() if len(self._stores) == 1 and self.tables is None else None
        )

    def is_new(self, name: str) -> bool:
        """Record the hash of a file name, so that `_has_duplicate_names` can check it later.

        Always return True, which tells the backupmeta parser to accept the name.
        """
        number = hash(name) & 0xFFFFFFFFFFFFFFFF
        self._hashes[number % _BUCKETS].append(number)
        return True

    def _has_duplicate_names(self) -> bool:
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
        if len(self._stores) < 2:
            origin = parse_origin(file.name.rpartition("/")[2])
            self._stores.add(origin.store_id if origin else None)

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
        keys = KeyRange(raw_range.start_key, raw_range.end_key)
        self.window = keys if self.raw_ranges == 1 else None
