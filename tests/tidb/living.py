"""A fake TiDB server for the fake cluster, which creates tables in response to SQL.

It does not parse CREATE TABLE. It knows in advance which tables will be requested, and creates them
with new IDs. So it tests where rows are restored, not whether the statements are correct.
"""

from __future__ import annotations

import copy
import itertools
import json
import re
from collections.abc import Iterable, Sequence

from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import Rows, SqlProblem
from tests.tidb.made import Json, meta_key, name_of, row_key

_NAMES = re.compile(r"`((?:[^`]|``)+)`\.`((?:[^`]|``)+)`")
_FIRST_ID = 5000
_CONDITION = "partial_condition_expr_string"


class LivingTidb:
    """Answers statements; `models` are the TableInfos that it may be asked to create."""

    def __init__(self, cluster: Cluster, models: Iterable[Json], collations: str = "True") -> None:
        self._cluster, self._collations = cluster, collations
        self._models = {model["name"]["O"]: model for model in models}
        self._ids = itertools.count(_FIRST_ID + 1)
        self._databases = {
            document["db_name"]["O"]: document["id"]
            for key, value in cluster.contents().items()
            if key.startswith(meta_key(b"DBs", b"")[:-9])
            for document in [json.loads(value)]
        }
        self.tables: dict[tuple[str, str], Json] = {}
        self.problem = ""
        self.is_user_super = True
        self.enforces_foreign_keys = True
        self.check_setting: str | None = "ON"
        self.ignores_restart = False
        self.is_fast_check_broken = False
        self.check_names: list[str] = []
        self.highest_id: int | None = None
        self.orphans = 0

    def answer(self, statement: str) -> Rows:
        """Execute a SQL statement as TiDB would, and return its rows."""
        names = _NAMES.findall(statement)
        if statement.endswith("tidb_enable_fast_table_check = OFF"):
            self.is_fast_check_broken = False
        if statement.startswith("ADMIN"):
            self._check(names)
        if statement.startswith("ADMIN CHECK"):
            self._check_partial(self.tables[names[0]], statement)
        if "information_schema.tidb_indexes" in statement:
            info = self.tables.get(tuple(re.findall(r"table_\w+ = '(.*?)'", statement)), {})
            indexes = info.get("index_info") or ()
            return [(e["idx_name"]["O"], e[_CONDITION]) for e in indexes if e.get(_CONDITION)]
        if statement.startswith("SELECT variable_value"):
            return [(self._collations,)]
        if statement.startswith("SELECT table_schema"):
            return [*self.tables]
        if statement == "SHOW DATABASES":
            return [(name,) for name in self._databases]
        variables = {
            "tidb_enable_foreign_key": "ON" if self.enforces_foreign_keys else "OFF",
            "tidb_enable_check_constraint": self.check_setting,
        }
        if statement.startswith("SHOW GLOBAL VARIABLES LIKE"):
            return [each for each in variables.items() if each[1] and each[0] in statement]
        if "information_schema.check_constraints" in statement:
            return [(name,) for name in self.check_names]
        if statement.startswith(("SELECT MAX(", "SELECT LOW_PRIORITY MAX(")):
            return [(self.highest_id,)]
        if statement == "SELECT CONNECTION_ID()":
            return [(7,)]
        if statement.startswith("SELECT LOW_PRIORITY COUNT(*)"):
            return [(self.orphans,)]
        if statement.startswith("SELECT COUNT(*)"):
            return [(self._count(self.tables[names[0]]),)]
        self._change(statement, names)
        return []

    def _change(self, statement: str, names: Sequence[tuple[str, str]]) -> None:
        counter = re.search(r" AUTO_INCREMENT=(\d+)", statement)
        if statement.startswith("CREATE DATABASE"):
            if "IF NOT EXISTS" not in statement or statement.split("`")[1] not in self._databases:
                self._create_database(statement.split("`")[1])
        elif statement.startswith(("CREATE TABLE", "CREATE GLOBAL TEMPORARY TABLE")):
            self._check_engine(statement)
            if any(f"CONSTRAINT `{name}` CHECK" in statement for name in self.check_names):
                raise SqlProblem(3822, "Duplicate check constraint name")
            self._create_table(*names[0])
            if counter and int(counter[1]) < 1 << 63:  # TiDB ignores higher values here.
                self._set_counter(names[0], b"TID", int(counter[1]) - 1)
        elif statement.startswith("ALTER TABLE") and counter:
            last = int(counter[1]) - 1
            self._set_counter(names[0], b"TID", last - (1 << 64) if last >> 63 else last)
        elif statement.startswith("CREATE SEQUENCE"):
            self._create_table(*names[0])
            self._restart(names[0], self.tables[names[0]]["sequence"]["sequence_start"])
        elif statement.startswith("ALTER SEQUENCE") and not self.ignores_restart:
            self._restart(names[0], int(statement.split()[-1]))
        elif statement.startswith("CREATE ALGORITHM"):
            if missing := [name for name in names[1:] if name not in self.tables]:
                raise SqlProblem(1146, f"Table '{'.'.join(missing[0])}' doesn't exist")
        elif statement.startswith("RENAME TABLE"):
            for old, new in zip(names[::2], names[1::2], strict=True):
                self._write(new[0], self.tables.pop(old) | {"name": name_of(new[1])})
        elif statement.startswith(("DROP TABLE", "DROP SEQUENCE")):
            self._forget(*names[0])

    def _restart(self, name: tuple[str, str], value: int) -> None:
        is_ascending = self.tables[name]["sequence"]["sequence_increment"] > 0
        self._set_counter(name, b"SID", value - 1 if is_ascending else value + 1)

    def _set_counter(self, name: tuple[str, str], kind: bytes, value: int) -> None:
        field = b"%s:%d" % (kind, self.tables[name]["id"])
        self._put(meta_key(self._hash_of(name[0]), field), value)

    def _check_engine(self, statement: str) -> None:
        if statement.startswith("CREATE GLOBAL") and "ENGINE=InnoDB" in statement:
            raise SqlProblem(8200, "TiDB doesn't support this kind of engine for temporary table")

    def _check(self, names: Sequence[tuple[str, str]]) -> None:
        """Raise any error that TiDB would return for an ADMIN statement on the tables `names`."""
        if not self.is_user_super:
            raise SqlProblem(8121, "privilege check for 'Super' fail")
        if any(self.tables[name]["temp_table_type"] for name in names):
            raise SqlProblem(8006, "`admin check table` is unsupported on temporary tables.")
        if names and self.is_fast_check_broken:
            raise SqlProblem(1064, "You have an error in your SQL syntax")
        if names and self.problem:
            raise SqlProblem(8134, self.problem)

    def _check_partial(self, info: Json, statement: str) -> None:
        """Fail as the slow check does, which a prefix index calls for, on a partial index."""
        checked = [
            each
            for each in info["index_info"] or ()
            if "CHECK TABLE" in statement or statement.endswith(f" `{each['idx_name']['O']}`")
        ]
        is_slow = any(part["length"] != -1 for each in checked for part in each["idx_cols"])
        if is_slow and any(each.get(_CONDITION) for each in checked):
            raise SqlProblem(8273, "a partial index needs tidb_enable_fast_table_check")

    def _new_id(self) -> int:
        return next(self._ids)

    def _create_database(self, name: str) -> None:
        database_id = self._databases[name] = self._new_id()
        info = {"id": database_id, "db_name": name_of(name), "state": 5}
        self._put(meta_key(b"DBs", b"DB:%d" % database_id), info)

    def _create_table(self, database: str, name: str) -> None:
        """Create a table from the known definition of that name, with newly allocated IDs."""
        model = self._models.get(name.split("_restoring_")[0])
        if model is None:
            raise SqlProblem(1064, "You have an error in your SQL syntax")
        made = copy.deepcopy(model)
        made |= {"id": self._new_id(), "name": name_of(name), "max_col_id": len(made["cols"])}
        for number, column in enumerate(made["cols"], 1):
            column |= {"id": number, "origin_default": None}
        for number, index in enumerate(made["index_info"] or (), 1):
            index["id"] = number
        for definition in (made["partition"] or {}).get("definitions", ()):
            definition["id"] = self._new_id()
        self._write(database, made)

    def _write(self, database: str, info: Json) -> None:
        self.tables[database, info["name"]["O"]] = info
        self._put(meta_key(self._hash_of(database), b"Table:%d" % info["id"]), info)

    def _hash_of(self, database: str) -> bytes:
        return b"DB:%d" % self._databases[database]

    def _forget(self, database: str, name: str) -> None:
        info = self.tables.pop((database, name))
        self._write(database, info | {"name": name_of("dropped")})
        self.tables.pop((database, "dropped"))

    def _put(self, key: bytes, document: Json | int) -> None:
        now = self._cluster.now()
        self._cluster.commit(key, now, self._cluster.now(), json.dumps(document).encode())

    def _count(self, info: Json) -> int:
        ids = [each["id"] for each in (info["partition"] or {}).get("definitions", ())]
        prefixes = tuple(row_key(each, b"") for each in ids or [info["id"]])
        return sum(key.startswith(prefixes) for key in self._cluster.contents())
