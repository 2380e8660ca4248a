"""Turns the key versions of a history into batches of row changes with before and after images."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence, Set

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, UsageError
from bkctl.history.imports import note_imports
from bkctl.history.model import History, KeyHistory, SearchesAhead
from bkctl.history.schemas import Definition, PhysicalTable
from bkctl.history.sources.omissions import Omissions
from bkctl.keys import KeyRange, KeySet
from bkctl.process.phases import phase
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.tidb.row.decode import DamagedRowError
from bkctl.tidb.schema import table_selection
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import RECORD_SIZE, TablePart
from bkctl.tidb.values.column_fit import may_be_misread, shown_values
from bkctl.tidb.values.json_values import column_as_json
from bkctl.tidb.values.table_decoder import TableRows, data_columns
from bkctl.user_data import private, private_key
from bkctl.verdict.decision import way_out
from bkctl.verdict.kinds import Flag

INSERT, UPDATE, DELETE = "insert", "update", "delete"
BATCH_ROWS, BATCH_BYTES = 8192, 4 << 20


class Change(Struct, frozen=True, gc=False):
    """One transaction's change to one row. `before` or `after` is None if the row did not exist."""

    key: bytes
    start_ts: int
    commit_ts: int
    before: bytes | None
    after: bytes | None

    @property
    def operation(self) -> str:
        """The kind of change: `insert`, `update` or `delete`."""
        return INSERT if self.before is None else DELETE if self.after is None else UPDATE


class ChangeBatch(Struct, frozen=True):
    """Row changes of one table or partition, all committed under the same table definition."""

    table_id: int
    definition: Definition
    changes: Sequence[Change]


def select_tables(
    history: History,
    tables: Sequence[PhysicalTable],
    wanted: TableFilter | None,
    omissions: Omissions | None = None,
) -> list[PhysicalTable]:
    """Return the tables and partitions among `tables` that the filter `wanted` selects.

    Raise UsageError if nothing is selected, or if a selected table's definition cannot be read
    and `omissions` does not take the table.
    """
    omissions = omissions or Omissions()
    omissions.tables = [each.definitions[-1].info for each in tables if each.id]
    if not tables and not any(history.schemas()[1]):
        raise UsageError(
            "cannot list row changes: the source has no TiDB schemas; specify a source with all "
            "data of a TiDB cluster"
        )
    infos = (each.info for table in tables for each in table.definitions)
    found = set(map(id, table_selection.select_tables(infos, wanted, when=" in this time range")))
    selected = [table for table in tables if any(id(e.info) in found for e in table.definitions)]
    omissions.tell(note_imports(history, selected))
    readable = []
    for table in selected:
        broken = [each.info for each in table.definitions if each.info.problem]
        for info in broken:
            error = UsageError(
                f"table {private(info.full_name)}: its changes cannot be read ({info.problem})"
            )
            omissions.skip(keys_of_ids([table.id]), error, Flag.SKIP_DAMAGED)
        readable += [] if broken else [table]
    return readable


def expect_rows(
    history: History, tables: Iterable[PhysicalTable], key: bytes | None = None
) -> None:
    """Announce that the changes of `tables` will be read, or only those of their row `key`."""
    if isinstance(history, SearchesAhead):
        parts = (TablePart(table.id) for table in tables)
        ranges = [KeyRange(rows.prefix, rows.end) for rows in parts]
        history.expect(ranges if key is None else [KeyRange(key, key + b"\0")])


def changed_rows(history: History, table: PhysicalTable) -> Iterator[KeyHistory]:
    """Yield the history of each changed row of a table or partition."""
    rows = TablePart(table.id)
    with phase(f"reading the changes of {private(table.definitions[-1].info.full_name)}"):
        yield from history.changed(rows.prefix, rows.end)


def read_changes(
    history: History, table: PhysicalTable, txns: Set[int] = frozenset(), key: bytes | None = None
) -> Iterator[ChangeBatch]:
    """Yield the changes of a table's rows; those of one row come in the order of their commits.

    `txns`, unless empty, limits them to the transactions with these start timestamps, and `key` to
    one row.
    """
    rows = changed_rows(history, table) if key is None else history.changed(key, key + b"\0")
    first = table.definitions[0]
    if history.is_net and (conversion := table.describe_conversion(first)):
        raise _incomparable(table, conversion)
    # Before an ID is public, its rows are copies that DDL such as REORGANIZE PARTITION makes.
    public_since = max(0 if history.is_net else first.since, table.loaded_until + 1)
    changes: list[Change] = []
    size = 0
    for row in rows:
        before = row.before
        for version in row.versions:
            after = version.value
            if version.is_lock or after == before:
                continue
            if version.commit_ts >= public_since and (not txns or version.start_ts in txns):
                changes.append(Change(row.key, version.start_ts, version.commit_ts, before, after))
                size += len(before or b"") + len(after or b"")
                if len(changes) >= BATCH_ROWS or size >= BATCH_BYTES:
                    yield from _by_definition(table, changes, history.is_net)
                    changes, size = [], 0
            before = after
    yield from _by_definition(table, changes, history.is_net)


class IncomparableError(UsageError):
    """DDL between two backups has made a table's rows in them incomparable."""


def _incomparable(table: PhysicalTable, reason: str) -> IncomparableError:
    return IncomparableError(
        f"table {private(table.definitions[0].info.full_name)}: cannot compare the two backups, "
        f"because {reason} between them; exclude the table with --filter, or add --log"
    )


def _check_old_rows(table: PhysicalTable, changes: Sequence[Change]) -> None:
    """Raise UsageError if the newer backup's definition misreads a row of the older backup."""
    first, last = table.definitions[0], table.definitions[-1]
    newest = {each.id: each for each in last.model.columns}
    for old in first.model.columns:
        if (new := newest.get(old.id)) and may_be_misread(old, new):
            before = {each.key: each.before for each in changes if each.before}
            with decoding(first, [*before], [*before.values()]) as rows:
                if before and shown_values(old, rows) != shown_values(new, rows):
                    raise _incomparable(table, f"its column {private(old.name.text)} was modified")


def _by_definition(
    table: PhysicalTable, changes: list[Change], is_net: bool
) -> Iterator[ChangeBatch]:
    if changes and is_net and len(table.definitions) > 1:
        _check_old_rows(table, changes)
    if changes and (is_net or len(table.definitions) == 1):
        yield ChangeBatch(table.id, table.definitions[-1], changes)
        return
    groups: dict[Definition, list[Change]] = {}
    commit_ts, group = 0, list[Change]()
    for change in changes:
        if change.commit_ts != commit_ts:
            commit_ts = change.commit_ts
            group = groups.setdefault(table.at(commit_ts), [])
        group.append(change)
    for definition in sorted(groups, key=lambda each: each.since):
        yield ChangeBatch(table.id, definition, groups[definition])


@contextlib.contextmanager
def decoding(
    definition: Definition, keys: Sequence[bytes], values: Sequence[bytes]
) -> Iterator[TableRows]:
    """Decode stored rows for a `with` block, and add the row's key to any CorruptionError."""
    handles = ByteStrings.of([key[RECORD_SIZE:] for key in keys])
    try:
        yield TableRows(definition.model, handles, ByteStrings.of(values))
    except DamagedRowError as e:
        raise CorruptionError(
            f"table {private(definition.info.full_name)}: cannot decode a version of the row with "
            f"key {private_key(keys[e.row])}: {e}"
        ).advising(way_out(Flag.SKIP_DAMAGED)) from None


def decodable(batch: ChangeBatch, omissions: Omissions) -> Iterator[ChangeBatch]:
    """Yield the changes of `batch` whose rows can be decoded, and add the others to `omissions`."""
    changes, definition = batch.changes, batch.definition
    keys = [each.key for each in changes for image in (each.before, each.after) if image]
    images = [image for each in changes for image in (each.before, each.after) if image]
    try:
        with decoding(definition, keys, images) as rows:
            for column in data_columns(definition.model):
                column_as_json(column, rows.cells(column))
    except CorruptionError as e:
        if half := len(changes) // 2:
            for part in (changes[:half], changes[half:]):
                yield from decodable(replace(batch, changes=part), omissions)
        else:
            row = KeyRange(changes[0].key, changes[0].key + b"\0")
            omissions.skip(KeySet((row,)), e, Flag.SKIP_DAMAGED)
    else:
        yield batch
