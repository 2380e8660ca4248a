"""Read a Schema message of backupmeta, which describes a database or a table.

db, table       kept, with the checksums and totals
stats           skipped, because table statistics can be many times larger
stats_index     the separate files that hold the statistics
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.proto import backup_pb2
from bkctl.codec.stream import ByteStream
from bkctl.errors import CorruptionError, StorageError
from bkctl.repository.backupmeta.proto_fields import iter_fields, parsed, take_entry
from bkctl.storage.base import check_name

_MAX_SCHEMA_BYTES = 128 << 20  # A definition is one of TiDB's entries, which have up to 120 MiB.
_SMALL_BYTES = 256 << 10
_TABLE, _STATS, _STATS_INDEX = 2, 7, 8


class StatsObject(Struct, frozen=True):
    """A backup file that holds a table's optimizer statistics.

    `size` is its stored size in bytes, and `sha256` is the hash of its unencrypted contents.
    """

    name: str
    size: int
    sha256: bytes
    cipher_iv: bytes = b""


class SchemaEntry(Struct, frozen=True):
    """The schema of one table or database in backupmeta, as an encoded protobuf message.

    Inline table statistics are removed from `encoded`. `has_table` is False for an empty database.
    """

    encoded: bytes
    has_table: bool
    statistics: tuple[StatsObject, ...] = ()


def read_entry(stream: ByteStream, end: int, where: str) -> SchemaEntry:
    """Read one table or database schema from backupmeta, up to the stream offset `end`."""
    if (size := end - stream.position) <= _SMALL_BYTES:
        # Parsing a message at once is ten times faster than reading its fields from the stream.
        data = stream.take(size)
        message = parsed(backup_pb2.Schema, data, where)
        objects = tuple(_stats_object(each, where) for each in message.stats_index if each.name)
        if message.stats or message.stats_index:
            message.ClearField("stats")
            message.ClearField("stats_index")
            data = message.SerializeToString(deterministic=True)
        return SchemaEntry(data, bool(message.table), objects)
    kept = bytearray()
    has_table = False
    statistics: list[StatsObject] = []
    for field in iter_fields(stream, end, where):
        if field.number == _STATS:
            continue
        if field.number == _STATS_INDEX and field.is_bytes:
            entry = take_entry(backup_pb2.StatsFileIndex, stream, field, where)
            if entry.name:
                statistics.append(_stats_object(entry, where))
            continue
        if len(kept) + field.size > _MAX_SCHEMA_BYTES:
            raise CorruptionError(
                f"{where}: cannot read the backup metadata: a table schema of "
                f"{len(kept) + field.size} bytes exceeds the size limit of {_MAX_SCHEMA_BYTES} "
                "bytes"
            )
        has_table |= field.number == _TABLE and field.size > 0
        kept += field.encoded + (stream.take(field.size) if field.is_bytes else b"")
    return SchemaEntry(bytes(kept), has_table, tuple(statistics))


def _stats_object(entry: backup_pb2.StatsFileIndex, where: str) -> StatsObject:
    try:
        check_name(entry.name)
    except StorageError as e:
        raise CorruptionError(f"{where}: {e}") from None
    return StatsObject(entry.name, entry.size_enc, entry.sha256, entry.cipher_iv)
