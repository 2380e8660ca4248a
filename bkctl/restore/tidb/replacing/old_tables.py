"""Names the tables that `restore --replace` sets aside, and finds them and its other leftovers.

    shop_dropping_118.orders    the old shop.orders, from the swap until it is dropped
    shop_replaced_118.orders    the same, if it is kept for the user

An old table keeps its name. TiDB binds a prepared statement to a table's latest name in the
statement's database, and rewrites the foreign keys of a parent's children only for a new name.

The number is the highest ID among the tables that a run replaces in `shop`. The name says what is
left to do, so any later run can finish a swap without a checkpoint. A table that is younger than
such a database is somebody's own. Releases up to 0.25.0 used names like shop.orders_replaced_118.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache, cached_property

import msgspec
from msgspec import Struct

from bkctl.clients.pd import PdClient
from bkctl.restore.cluster.checks.preflight import Reader
from bkctl.restore.tidb.loading.load import LAYOUT
from bkctl.restore.tidb.objects.create_tables import MAX_NAME, folded, name_while_loading
from bkctl.restore.tidb.objects.references import Reference, references_of
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ingest_record import REPLACED_SUFFIX, TEMPORARY_SUFFIX
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader, TableInfo
from bkctl.tidb.schema.restore_marks import LOADED_TABLES, LoadedTables
from bkctl.tidb.schema.table_info import Table, read_model

_HASH_LENGTH = 9
_LONGEST_STEM = MAX_NAME - len("_replaced_") - 10


def database_aside(database: str, number: int | str, *, is_kept: bool) -> str:
    """Return the database that takes the old tables of `database`, and those of no other."""
    return f"{_stem(database)}_{'replaced' if is_kept else 'dropping'}_{number}"


def _stem(name: str) -> str:
    return (
        name if len(name) <= _LONGEST_STEM else name[: _LONGEST_STEM - _HASH_LENGTH] + _hash(name)
    )


def _hash(name: str) -> str:
    return f"_{zlib.crc32(name.lower().encode()):08x}"


def read_replacements(pd: PdClient) -> set[int]:
    """Return the IDs of the tables that --replace has put into this cluster, as into staging."""
    found = set[int]()
    for _, value in Reader(LAYOUT, pd, pd.tso()).pairs(*LOADED_TABLES):
        with suppress(msgspec.MsgspecError):  # The tables of such a record are kept.
            record = msgspec.json.decode(value, type=LoadedTables)
            found.update(record.ids if record.refreshed_cluster == pd.cluster_id else ())
    return found


class OldTable(Struct, frozen=True):
    """A table that now has the `name`, because a swap has given its `former` name to another."""

    name: TableName
    former: TableName
    id: int
    is_kept: bool


class LiveTables:
    """The tables, views and sequences of the cluster's users at this moment, by folded names."""

    def __init__(self, pd: PdClient) -> None:
        schemas = SchemaReader(Reader(LAYOUT, pd, pd.tso()).pairs)
        found = schemas.all_tables(Needed(lambda each: not each.is_system), keep_unreadable=True)
        self.infos = {folded(name_of(each)): each for each in found if not each.problem}
        self.databases = {each.name.lower(): each for each in schemas.databases}

    def definition(self, name: TableName) -> Table:
        """Return a table's definition, without its ID counters."""
        info = self.infos[folded(name)]
        return read_model(info.document, info.full_name)

    @cached_property
    def references(self) -> list[Reference]:
        """All foreign keys."""
        return [each for info in self.infos.values() for each in references_of(info)]

    def is_set_aside(self, name: TableName) -> bool:
        """Return whether a swap has given this name to an old table."""
        if (info := self.infos.get(folded(name))) is None:
            return False
        if match := REPLACED_SUFFIX.search(info.database.name):
            return max(info.id, int(match[2])) < info.database.id
        return bool((match := REPLACED_SUFFIX.search(info.name)) and int(match[2]) == info.id)

    def old_tables(self, names: Iterable[TableName]) -> Iterator[OldTable]:
        """Yield the tables that a swap has set aside for tables that still have these `names`."""
        own = {folded(name): name for name in names if folded(name) in self.infos}
        moved = {(_stem(key[0]), key[1]): name for key, name in own.items()}
        renamed = own | {(key[0], _hash(key[1])): name for key, name in own.items()}
        for (database, table), info in self.infos.items():
            if (database, table) in own or not self.is_set_aside((database, table)):
                continue
            if match := REPLACED_SUFFIX.search(database):
                former = moved.get((database[: match.start()], table))
            else:
                stem = REPLACED_SUFFIX.sub("", table)
                former = renamed.get((database, stem)) or renamed.get(
                    (database, stem[-_HASH_LENGTH:])
                )
            if former:
                yield OldTable(name_of(info), former, info.id, not match or match[1] == "replaced")

    def spent_databases(self, names: Iterable[TableName]) -> Iterator[str]:
        """Yield the databases for the old tables of `names` that have none and expect none."""
        own = set(map(folded, names))
        stems, used = {_stem(database) for database, _ in own}, {e for e, _ in self.infos}
        own |= {folded(each.name) for each in self.old_tables(own)}
        is_own = {info.id: key in own for key, info in self.infos.items()}
        for key, each in self.databases.items():
            if (match := REPLACED_SUFFIX.search(key)) and key[: match.start()] in stems:
                # If the number is that of another table, a run may be about to swap that.
                is_spent = is_own.get(int(match[2]), match[1] == "dropping")
                if is_spent and key not in used and int(match[2]) < each.id:
                    yield each.name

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
