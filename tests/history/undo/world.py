"""A small database for tests of the undo: SQLite runs the SQL, and versions are kept in memory."""

from __future__ import annotations

import contextlib
import json
import re
import sqlite3
from collections import defaultdict
from itertools import count

from bkctl.clients.sql import StatementRejectedError
from bkctl.codec.memcomparable import encode
from bkctl.history.model import KeyHistory, Version
from bkctl.history.undo.analysis.survey import UndoRequest
from bkctl.history.undo.execution.apply import UndoApplier
from bkctl.history.undo.plan import plan_undo
from bkctl.history.undo.steps import UndoPlan
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table, to_json
from bkctl.tidb.schema.table_info import ON_UPDATE_NOW
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import TablePart
from tests.sql_forms.watch import note
from tests.tidb import made
from tests.tidb.sql_values import signed

MYSQL_TIDB = read_table(
    DatabaseInfo(2, "mysql", {}), json.dumps(made.table_info(18, "tidb")).encode()
)
MARK_KEY = TablePart(18, 1).prefix + b"\1" + encode(b"bkctl_undo")
_BIGINT, _PRIMARY = 8, 3


class MemoryHistory:
    """An in-memory source of the row changes in (`start_ts`, `end_ts`] for the undo planner."""

    is_net, notes = False, ()

    def __init__(self, infos, versions, start_ts, end_ts):
        self._infos, self._versions = [*infos, MYSQL_TIDB], versions
        self.start_ts, self.end_ts = start_ts, end_ts

    def schemas(self, needed=None):
        tables = self._infos
        if needed and needed.table:
            tables = [
                one for one in tables if needed.table(one.database, one, to_json(one.document))
            ]
        return [self._infos[0].database, MYSQL_TIDB.database], tables

    def changed(self, start, end):
        for key in sorted(key for key in self._versions if start <= key < end):
            versions = [each for each in self._versions[key] if each.commit_ts <= self.end_ts]
            old = [each for each in versions if each.commit_ts <= self.start_ts]
            values = [None, *(each.value for each in old if not each.is_lock)]
            if new := versions[len(old) :]:
                yield KeyHistory(key, values[-1], new)


class World:
    """Has tables of integers in the database `d`, each given by its columns, as in "id u! p>t".

    `id` is the clustered key; a table without it has row IDs. `!` marks a unique column, and `>` a
    foreign key to the `id` of a table, which cascades. `@` marks an ON UPDATE column, which the
    statements must set themselves. `pk!` is a nonclustered primary key. A word that starts with `?`
    is the condition of the table's unique indexes, with `_` for a space.
    """

    def __init__(self, **tables: str) -> None:
        self._db = sqlite3.connect(":memory:", isolation_level=None)
        self._db.execute("ATTACH ':memory:' AS d")
        self._db.create_function("IF", 3, lambda test, yes, no: yes if test else no)
        self._clock = count(460_000_000_000_000_000)
        self._infos, self._stored, self._versions = {}, {}, defaultdict(list)
        self._is_marked = False
        self.transactions = self.last_id = 0
        for id, (name, text) in enumerate(tables.items(), 100):
            self._create(id, name, text.split())

    def close(self) -> None:
        self._db.close()

    def _create(self, id, name, columns):
        condition = columns.pop()[1:].replace("_", " ") if columns[-1][0] == "?" else ""
        names = [each.rstrip("!@").partition(">")[0] for each in columns]
        is_clustered = "id" in names
        parts = [] if is_clustered else ["_tidb_rowid INTEGER PRIMARY KEY AUTOINCREMENT"]
        cols, indexes, keys = [], [], []
        for n, (column, text) in enumerate(zip(names, columns, strict=True)):
            parts.append(f"{column} INTEGER{' PRIMARY KEY' * (column == 'id')}")
            flags = _PRIMARY * (column == "id") | ON_UPDATE_NOW * text.endswith("@")
            info = made.column(n + 1, column, flags, _BIGINT)
            cols.append(info | {"default": None, "offset": n})
            if text.endswith("!"):
                parts[-1] += "" if condition else " UNIQUE"
                own = [{"name": made.name_of(column), "offset": n}]
                indexes.append(made.index(n + 1, column) | {"is_unique": True, "idx_cols": own})
                indexes[-1]["is_primary"] = column == "pk"
                indexes[-1]["partial_condition_expr_string"] = condition
            if parent := text.partition(">")[2]:
                parts[-1] += f" REFERENCES {parent} (id) ON DELETE CASCADE ON UPDATE CASCADE"
                named = {"fk_name": column, "ref_table": parent, "ref_schema": "d"}
                keys.append(
                    {field: made.name_of(value) for field, value in named.items()}
                    | {"cols": [made.name_of(column)], "ref_cols": [made.name_of("id")]}
                    | {"version": 1}
                )
        self._db.execute(f"CREATE TABLE d.{name} ({', '.join(parts)})")
        for column in (each["idx_name"]["O"] for each in indexes if condition):
            index = f"d.{name}_{column} ON {name} ({column})"
            self._db.execute(f"CREATE UNIQUE INDEX {index} WHERE {condition}")
        document = made.table_info(
            id, name, cols=cols, pk_is_handle=is_clustered, index_info=indexes, fk_info=keys
        )
        info = read_table(DatabaseInfo(1, "d", {}), json.dumps(document).encode())
        self._infos[name] = info, names

    def commit(self, *statements: str, rewritten: tuple[str, int] | None = None, locked=()) -> int:
        """Run a transaction, and return its ID.

        The row `rewritten` is put in any case, and the rows `locked` are only locked. Each is given
        by its table and key.
        """
        if rewritten:
            table, id = rewritten
            del self._stored[made.row_key(self._infos[table][0].id, made.number(id))]
        self._db.execute("PRAGMA foreign_keys = ON")
        self._db.execute("BEGIN")
        for statement in statements:
            self._db.execute(statement)
        self._db.execute("COMMIT")
        txn = self._record()
        for table, id in locked:
            key = made.row_key(self._infos[table][0].id, made.number(id))
            if all(each.start_ts != txn for each in self._versions[key]):
                self._versions[key].append(Version(txn + 1, txn, None, is_lock=True))
        return txn

    def table(self, name: str) -> list[tuple]:
        """Return the sorted rows of a table."""
        found = self._db.execute(f"SELECT {', '.join(self._infos[name][1])} FROM {name}")
        return sorted(found, key=lambda row: [(value is None, value or 0) for value in row])

    def plan(self, *txns, overwrite=False, same_keys=False, only=None, **options) -> UndoPlan:
        """Plan an undo."""
        now = next(self._clock)
        infos = [info for info, _ in self._infos.values()]
        plan = UndoPlan(sqlite3.connect(":memory:"))
        history = MemoryHistory(infos, self._versions, min(txns), now)
        wanted = only and TableFilter.parse([f"d.{only}"])
        request = UndoRequest(frozenset(txns), now, overwrite, same_keys, **options)
        plan_undo(history, wanted, request, plan)
        return plan

    def undo(self, *txns, atomic=False, race=None, **options) -> UndoPlan:
        """Plan and apply an undo. The statement `race` commits in between."""
        plan = self.plan(*txns, **options)
        if race:
            self.commit(race)
        self._db.execute("PRAGMA foreign_keys = OFF")
        applier = UndoApplier(self, plan, lambda rows: None)
        applier.run_atomically() if atomic else applier.run()
        return plan

    def _record(self) -> int:
        start_ts, commit_ts, stored = next(self._clock), next(self._clock), {}
        for name, (info, names) in self._infos.items():
            for handle, *row in self._db.execute(f"SELECT rowid, {', '.join(names)} FROM {name}"):
                cells = enumerate(zip(names, row, strict=True), 1)
                stored[made.row_key(info.id, made.number(handle))] = made.row_v2(
                    {
                        id: None if value is None else signed(value).row
                        for id, (column, value) in cells
                        if column != "id"
                    }
                )
        for key in {*stored, *self._stored}:
            if stored.get(key) != self._stored.get(key):
                self._versions[key].append(Version(commit_ts, start_ts, stored.get(key)))
        if self._is_marked:
            self._versions[MARK_KEY].append(Version(commit_ts, start_ts, None, is_lock=True))
        self._stored, self._is_marked = stored, False
        self.last_id = start_ts
        return start_ts

    # The rest stands in for SqlClient and SqlTransaction.

    def rows(self, statement):
        note(statement)
        for words in (" FOR UPDATE", " NOWAIT", " FROM DUAL"):
            statement = statement.replace(words, "")
        statement = re.sub(r"BINARY (`\w+`)", r"CAST(\1 AS BLOB)", statement)
        return self._db.execute(_for_sqlite(statement)).fetchall()

    @contextlib.contextmanager
    def transaction(self):
        self._db.execute("BEGIN")
        try:
            yield _Transaction(self)
        finally:
            self._is_marked = False
            if self._db.in_transaction:
                self._db.execute("ROLLBACK")


class _Transaction:
    def __init__(self, world: World) -> None:
        self._world, self.is_committed = world, False

    def run(self, statement: str) -> int:
        note(statement)
        if statement.startswith(("EXECUTE", "SELECT")):
            self._world._is_marked |= statement == "EXECUTE bkctl_mark"
            return 0
        try:
            return self._world._db.execute(_for_sqlite(statement)).rowcount
        except sqlite3.IntegrityError as e:
            raise StatementRejectedError(str(e), 1062) from None

    def rows(self, statement: str):
        return self._world.rows(statement)

    def commit(self) -> None:
        self._world._db.execute("COMMIT")
        self._world._record()
        self._world.transactions += 1
        self.is_committed = True


def _for_sqlite(statement: str) -> str:
    return re.sub(r" (USE|IGNORE) INDEX \(.*?\)", "", statement).replace("<=>", "IS")
