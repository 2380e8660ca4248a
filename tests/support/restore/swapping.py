"""A fake TiDB whose RENAME TABLE and foreign keys behave as in TiDB's ddl package."""

from __future__ import annotations

import re
from collections.abc import Sequence

from tests.support.fake_cluster.sql import SqlProblem
from tests.tidb.living import LivingTidb
from tests.tidb.made import Json, meta_key, name_of

Name = tuple[str, str]
_CASCADE = 2


def foreign_key(name: str, parent: str, **more: object) -> Json:
    columns = {"cols": [name_of("id")], "ref_cols": [name_of("id")]}
    to = {"ref_schema": name_of("shop"), "ref_table": name_of(parent)}
    return {"fk_name": name_of(name), "version": 1, **to, **columns, **more}


class SwappingTidb(LivingTidb):
    """Also has views, and rewrites the keys of a renamed table's children."""

    def foreign_keys(self) -> set[tuple[str, str, str, bool]]:
        """Return the child, the name and the parent of each key, and whether it cascades."""
        return {
            (table, key["fk_name"]["O"], key["ref_table"]["O"], key.get("on_delete") == _CASCADE)
            for (_, table), info in self.tables.items()
            for key in info["fk_info"] or ()
        }

    def alter(self, table: Name, **fields: object) -> None:
        self._write(table[0], self.tables[table] | fields)

    def add(self, name: str, like: str, **fields: object) -> None:
        """Create a table as a user would, with the definition of a known one."""
        own = {"id": self._new_id(), "name": name_of(name)}
        self._write("shop", self._models[like] | own | fields)

    def _change(self, statement: str, names: Sequence[Name]) -> None:
        if statement.startswith("DROP TABLE"):
            for name in names:
                if name in self.tables or "IF EXISTS" not in statement:
                    self._forget(*name)
        elif statement.startswith("DROP DATABASE"):
            database = statement.split("`")[1]
            for name in [each for each in self.tables if each[0] == database]:
                self._forget(*name)
            self._cluster.delete(meta_key(b"DBs", self._hash_of(database)))
            del self._databases[database]
        elif statement.startswith("RENAME TABLE"):
            self._rename(list(zip(names[::2], names[1::2], strict=True)))
        elif statement.startswith("ALTER TABLE"):
            super()._change(statement, names)
            self._alter(statement, names)
        else:
            if statement.startswith("CREATE OR REPLACE") and names[0] in self.tables:
                self._forget(*names[0])
            if statement.startswith("CREATE") and names and names[0] in self.tables:
                raise SqlProblem(1050, "Table already exists")
            super()._change(statement.replace(" OR REPLACE", ""), names)
            if " VIEW " in statement:
                self._create_table(*names[0])
            elif statement.startswith("CREATE TABLE"):
                self.alter(names[0], fk_info=None, cache_table_status=0)

    def _alter(self, statement: str, names: Sequence[Name]) -> None:
        info = self.tables[names[0]]
        if info["cache_table_status"] and not statement.endswith("CACHE"):
            raise SqlProblem(8242, "'Alter Table' is unsupported on cache tables.")
        keys = {each["fk_name"]["O"]: each for each in info["fk_info"] or ()}
        if added := re.search(r"ADD CONSTRAINT `(.*?)` FOREIGN KEY", statement):
            if added[1] in keys:
                raise SqlProblem(1826, "Duplicate foreign key constraint name")
            action = _CASCADE * ("ON DELETE CASCADE" in statement)
            version = int(self.enforces_foreign_keys)
            more = {"on_delete": action, "version": version, "ref_schema": name_of(names[1][0])}
            keys[added[1]] = foreign_key(added[1], names[1][1], **more)
        elif (dropped := re.search(r"DROP FOREIGN KEY `(.*?)`", statement)) and not keys.pop(
            dropped[1], None
        ):
            raise SqlProblem(1091, "Can't DROP; check that column/key exists")
        self.alter(names[0], fk_info=list(keys.values()) or None)
        if statement.endswith("CACHE"):
            self.alter(names[0], cache_table_status=int(not statement.endswith("NOCACHE")))
        elif statement.endswith("TTL_ENABLE='OFF'"):
            self.alter(names[0], ttl_info=info["ttl_info"] | {"enable": False})

    def _rename(self, moves: list[tuple[Name, Name]]) -> None:
        """Follow onRenameTables, which stores each child that it has loaded again and again."""
        before, taken, loaded = dict(self.tables), set(self.tables), {}
        for old, new in moves:
            if old not in taken or new in taken:
                raise SqlProblem(1050, "Table already exists, or doesn't exist")
            if new[0] not in self._databases:
                raise SqlProblem(1025, f"Error on rename: Database `{new[0]}` doesn't exist")
            if before[old]["cache_table_status"]:
                raise SqlProblem(8242, "'Rename Tables' is unsupported on cache tables.")
            taken ^= {old, new}
        stored = {info["id"]: info for info in before.values()}
        places = {info["id"]: database for (database, _), info in before.items()}

        def refers(key: Json, to: Name) -> bool:
            return bool(key["version"]) and (key["ref_schema"]["O"], key["ref_table"]["O"]) == to

        for old, new in moves:
            own = before[old]["id"]
            stored[own] = stored[own] | {"name": name_of(new[1])}
            places[own] = new[0]
            if new[0] != old[0]:  # The ID counters stay in the first database.
                first = stored[own].get("old_schema_id") or self._databases[old[0]]
                stored[own]["old_schema_id"] = 0 if first == self._databases[new[0]] else first
            if new[1].lower() == old[1].lower():
                continue
            children = [
                (info["id"], key["fk_name"])
                for info in before.values()
                for key in info["fk_info"] or ()
                if self.enforces_foreign_keys and refers(key, old)
            ]
            if children:
                loaded[own] = stored[own]
                for child, name in children:
                    info = loaded.get(child, stored[child])
                    to = {"ref_schema": name_of(new[0]), "ref_table": name_of(new[1])}
                    keys = [e | to if e["fk_name"] == name else e for e in info["fk_info"]]
                    loaded[child] = info | {"fk_info": keys}
                stored |= loaded
        for old, new in moves:
            if old[0] != new[0]:
                self._forget(*old)
        self.tables.clear()
        for own, database in places.items():
            self._write(database, stored[own])

    def _forget(self, database: str, name: str) -> None:
        field = b"Table:%d" % self.tables.pop((database, name))["id"]
        self._cluster.delete(meta_key(self._hash_of(database), field))
