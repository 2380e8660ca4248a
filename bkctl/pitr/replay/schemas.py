"""Read TiDB's schemas as of a point in time, from a base backup and the meta keys in a log."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypedDict

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.proto import backup_pb2
from bkctl.codec.text.json_struct import decode
from bkctl.errors import CorruptionError
from bkctl.keys import KeySet
from bkctl.pitr.log.schemas import base_records, overlaid
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.tidb.schema.counters import stored_counters
from bkctl.tidb.schema.meta_reader import DatabaseInfo, SchemaReader, TableInfo, to_json
from bkctl.tidb.tablecodec import POLICIES, SCHEMAS, SCHEMAS_END, hash_range


class _Policy(Struct, frozen=True):
    id: int


class _CounterFields(TypedDict, total=False):
    """The fields of a TableInfo that `stored_counters` reads."""

    auto_inc_id: object
    auto_inc_id_extra: object
    auto_rand_id: object
    auto_id_cache: object
    sequence: object
    version: object


_COUNTER_FIELDS = msgspec.json.Decoder(_CounterFields)


def schemas_after(
    base: ChainReader, br_tables: Sequence[TableInfo], log: LogWindow
) -> SchemaReader:
    """Return a reader of the schemas, ID counters and placement policies at the end of `log`.

    `br_tables` are the tables of the base backup if br took it.
    """
    changes: dict[bytes, bytes | None] = {}
    changes.update(_counters_and_policies(base, br_tables) if br_tables else ())
    for keys in ((SCHEMAS, SCHEMAS_END), POLICIES):
        changes.update((version.key, version.value) for version in log.newest(*keys))
    return SchemaReader(overlaid(base_records(base), changes))


def _counters_and_policies(
    base: ChainReader, tables: Sequence[TableInfo]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the ID counters and placement policies in br's backupmeta as TiDB's meta keys."""
    for table in tables:
        for kind, value in stored_counters(_COUNTER_FIELDS.decode(table.stored)).items():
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


def schema_messages(
    schemas: SchemaReader, tables: Sequence[TableInfo], selected: KeySet
) -> Iterator[bytes]:
    """Yield backupmeta's entries for all databases and for `tables`.

    Only the tables with `selected` keys get their ID counters, because that is slow.
    """
    counted = {each.id: each for each in tables if keys_of_ids(each.physical_ids) & selected}
    schemas.read_counters(counted.values())
    for table in tables:
        document = table.stored
        if table.id in counted:
            # A copy, because a table keeps its parsed definition in memory.
            document = to_json(schemas.table_info_with_counters(replace(table)))
        yield _message(table.database, document)
    used = {table.database.id for table in tables}
    yield from (_message(each, b"") for each in schemas.databases if each.id not in used)


def _message(database: DatabaseInfo, table: bytes) -> bytes:
    return bytes(backup_pb2.Schema(db=to_json(database.document), table=table).SerializeToString())
