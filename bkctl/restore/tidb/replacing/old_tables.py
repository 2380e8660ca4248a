"""Names the tables that `restore --replace` sets aside, and finds them and its other leftovers.

    orders_dropping_118    the old table, whose ID is 118, from the swap until it is dropped
    orders_replaced_118    the same, if it is kept for the user

The name says what is left to do, so any later run can finish a swap without a checkpoint. A table
that has such a name but another ID is somebody's copy.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from functools import cache, cached_property

from msgspec import Struct

from bkctl.clients.pd import PdClient
from bkctl.restore.cluster.checks.preflight import Reader
from bkctl.restore.tidb.loading.load import LAYOUT
from bkctl.restore.tidb.objects.create_tables import MAX_NAME, folded, name_while_loading
from bkctl.restore.tidb.objects.references import Reference, references_of
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ingest_record import REPLACED_SUFFIX, TEMPORARY_SUFFIX
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader, TableInfo
from bkctl.tidb.schema.table_info import Table, read_model

_HASH_LENGTH = 9


def name_aside(name: TableName, table_id: int, *, is_kept: bool) -> TableName:
    """Return the name that the table `name` gets in a swap. No other name has the same result."""
    database, table = name
    suffix = f"_{'replaced' if is_kept else 'dropping'}_{table_id}"
    if len(table + suffix) > MAX_NAME:
        table = table[: MAX_NAME - len(suffix) - _HASH_LENGTH] + _hash(table)
    return database, table + suffix


def _hash(table: str) -> str:
    return f"_{zlib.crc32(table.lower().encode()):08x}"


class OldTable(Struct, frozen=True):
    """A table that now has the `name`, because a swap has given its `former` name to another.

    `named_id` is the ID in its name.
    """

    name: TableName
    former: TableName
    id: int
    named_id: int
    is_kept: bool


class LiveTables:
    """The tables, views and sequences of the cluster's users at this moment, by folded names."""

    def __init__(self, pd: PdClient) -> None:
        schemas = SchemaReader(Reader(LAYOUT, pd, pd.tso()).pairs)
        found = schemas.all_tables(Needed(lambda each: not each.is_system), keep_unreadable=True)
        self.infos = {folded(name_of(each)): each for each in found if not each.problem}

    def definition(self, name: TableName) -> Table:
        """Return a table's definition, without its ID counters."""
        info = self.infos[folded(name)]
        return read_model(info.document, info.full_name)

    @cached_property
    def references(self) -> list[Reference]:
        """All foreign keys."""
        return [each for info in self.infos.values() for each in references_of(info)]

    def old_tables(self, names: Iterable[TableName]) -> Iterator[OldTable]:
        """Yield the tables that have the names which a swap gives to the tables `names`."""
        own = {folded(name): name for name in names}
        by_hash: dict[TableName, list[TableName]] = {}
        for name in own:
            by_hash.setdefault((name[0], _hash(name[1])), []).append(name)
        for key, info in self.infos.items():
            if key not in own and (match := REPLACED_SUFFIX.search(info.name)):
                named_id, is_kept = int(match[2]), match[1] == "replaced"
                stem = key[0], key[1][: match.start()]
                shortened = by_hash.get((stem[0], stem[1][-_HASH_LENGTH:]), ())
                for name in own.keys() & {stem, *shortened}:
                    if folded(name_aside(name, named_id, is_kept=is_kept)) == key:
                        yield OldTable(name_of(info), own[name], info.id, named_id, is_kept)

    def unfinished(self, names: Iterable[TableName]) -> Iterator[tuple[TableName, int]]:
        """Yield the temporary tables of any restore of `names`, each with its run's stamp."""
        own = set(map(folded, names))

        @cache
        def by_start(length: int) -> dict[TableName, TableName]:
            return {(name[0], name[1][:length]): name for name in own}

        for key, info in self.infos.items():
            if key not in own and (match := TEMPORARY_SUFFIX.search(info.name)) and not match[1]:
                stamp, number = match[0].split("_")[2:]
                run = int(stamp, 16), int(number)
                stem = key[0], key[1][: match.start()]
                name = stem if stem in own else by_start(match.start()).get(stem)
                if name and name_while_loading(name, *run) == key:
                    yield name_of(info), run[0]


def name_of(info: TableInfo) -> TableName:
    """Return a table's database and name."""
    return info.database.name, info.name


def is_set_aside(name: TableName) -> bool:
    """Return whether a name is one that a swap gives to an old table."""
    return bool(REPLACED_SUFFIX.search(name[1]))
