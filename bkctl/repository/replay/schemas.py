"""Read TiDB's schemas as of a point in time, from a base backup and the meta keys in a log."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.json_struct import decode
from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError
from bkctl.repository.log.schemas import base_records
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.replay.versions import LogWindow
from bkctl.tidb.schema.counters import stored_counters
from bkctl.tidb.schema.meta_reader import DatabaseInfo, SchemaReader, TableInfo, to_json
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END, hash_range

_POLICIES = hash_range(b"Policies")


class _Policy(Struct, frozen=True):
    id: int


def schemas_after(
    base: ChainReader, br_tables: Sequence[TableInfo], log: LogWindow
) -> SchemaReader:
    """Return a reader of the schemas, ID counters and placement policies at the end of `log`.

    `br_tables` are the tables of the base backup if br took it.
    """
    ranges, in_base = ((SCHEMAS, SCHEMAS_END), _POLICIES), base_records(base)
    values = {key: value for keys in ranges for key, value in in_base(*keys)}
    values.update(_counters_and_policies(base, br_tables) if br_tables else ())
    for keys in ranges:
        for version in log.newest(*keys):
            if version.value is None:
                values.pop(version.key, None)
            else:
                values[version.key] = version.value
    ordered = sorted(values)

    def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for key in ordered[bisect_left(ordered, start) : bisect_left(ordered, end)]:
            yield key, values[key]

    return SchemaReader(records)


def _counters_and_policies(
    base: ChainReader, tables: Sequence[TableInfo]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the ID counters and placement policies in br's backupmeta as TiDB's meta keys."""
    for table in tables:
        # A copy, because a table keeps its parsed definition in memory.
        for kind, value in stored_counters(replace(table).document).items():
            yield _field(b"DB:%d" % table.database.id, kind, table.id), b"%d" % value
    backup_dir, meta = base.newest
    for policy in meta.tables.policies if meta.tables else ():
        try:
            policy_id = decode(policy, _Policy).id
        except ValueError as e:
            raise CorruptionError(
                f"{backup_dir.where}: a placement policy is invalid: {e}"
            ) from None
        yield _field(b"Policies", b"Policy", policy_id), b"\0" + policy


def _field(key: bytes, kind: bytes, number: int) -> bytes:
    return hash_range(key, b"%b:%d" % (kind, number))[0]


def schema_messages(schemas: SchemaReader, tables: Sequence[TableInfo]) -> Iterator[bytes]:
    """Yield backupmeta's entries for all databases and for `tables`, with their ID counters."""
    schemas.read_counters()
    for table in tables:
        document = to_json(schemas.table_info_with_counters(replace(table)))
        yield _message(table.database, document)
    used = {table.database.id for table in tables}
    yield from (_message(each, b"") for each in schemas.databases if each.id not in used)


def _message(database: DatabaseInfo, table: bytes) -> bytes:
    return bytes(backup_pb2.Schema(db=to_json(database.document), table=table).SerializeToString())
