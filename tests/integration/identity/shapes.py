"""Define the tables of the histories. No column tells which row is which."""

from __future__ import annotations

from dataclasses import dataclass

SERVER_ZONE = "+08:00"
Value = int | str | None
Values = dict[str, Value]


@dataclass(frozen=True)
class Table:
    """A table with the columns `id`, `a` and `bal`, and any of `u`, `ts` and `parent`."""

    name: str
    definitions: str
    more: tuple[str, ...] = ()
    options: str = ""
    id_type: str = "INT"
    on_delete: str = ""

    @property
    def columns(self) -> tuple[str, ...]:
        return ("id", "a", "bal", *self.more)

    @property
    def has_key(self) -> bool:
        return "PRIMARY KEY" in self.definitions

    @property
    def unique(self) -> list[str]:
        return ["id"] * self.has_key + ["u"] * ("u" in self.more)

    @property
    def handle(self) -> str:
        """Return the column under which TiKV stores a row."""
        return "id" if _CLUSTERED in self.definitions else "_tidb_rowid"

    def create(self) -> str:
        columns = [f"id {self.id_type} NOT NULL", "a INT", "bal INT"]
        columns += [f"{name} {_TYPES[name]}" for name in self.more]
        return f"CREATE TABLE {self.name} ({', '.join(columns)}, {self.definitions}) {self.options}"


@dataclass(frozen=True)
class Shape:
    """The tables of one test history, parents first, and the time zone of the writing sessions."""

    tables: tuple[Table, ...]
    zone: str = SERVER_ZONE

    @property
    def name(self) -> str:
        return self.tables[0].name


_TYPES = {"u": "INT UNIQUE", "ts": "TIMESTAMP NULL", "parent": "INT"}
_CLUSTERED = "PRIMARY KEY (id) CLUSTERED"
_NONCLUSTERED = "PRIMARY KEY (id) NONCLUSTERED"
_STORED = "day DATE AS (DATE(ts)) STORED, KEY (day)"
_VIRTUAL = "hour INT AS (HOUR(ts)) VIRTUAL, KEY (hour)"
_HASH = "PARTITION BY HASH (id) PARTITIONS 3"
_RANGE = (
    "PARTITION BY RANGE (id)"
    " (PARTITION low VALUES LESS THAN (4), PARTITION high VALUES LESS THAN MAXVALUE)"
)


def _family(name: str, key: str, on_delete: str) -> Shape:
    reference = (
        f"FOREIGN KEY (parent) REFERENCES {name} (id) ON DELETE {on_delete} ON UPDATE CASCADE"
    )
    child = Table(f"{name}_child", f"{key}, {reference}", ("parent",), on_delete=on_delete)
    return Shape((Table(name, key), child))


SHAPES = (
    Shape((Table("clustered", _CLUSTERED),)),
    Shape((Table("clustered_unique", _CLUSTERED, ("u",)),)),
    Shape((Table("text_key", f"{_CLUSTERED}, KEY (a)", ("u",), id_type="VARCHAR(9)"),)),
    Shape((Table("nonclustered", _NONCLUSTERED, ("u",)),)),
    Shape((Table("no_key", "KEY (a)"),)),
    Shape((Table("hashed", _CLUSTERED, options=_HASH),)),
    Shape((Table("ranged", _NONCLUSTERED, options=_RANGE),)),
    Shape((Table("hashed_no_key", "KEY (a)", options=_HASH),)),
    Shape((Table("stored_day", f"{_CLUSTERED}, {_STORED}", ("ts",)),)),
    Shape((Table("virtual_hour", f"{_NONCLUSTERED}, {_VIRTUAL}", ("ts", "u")),)),
    Shape((Table("other_zone", f"{_CLUSTERED}, {_STORED}, {_VIRTUAL}", ("ts",)),), "-05:00"),
    _family("cascades", _CLUSTERED, "CASCADE"),
    _family("sets_null", _NONCLUSTERED, "SET NULL"),
)


def shapes_for(cluster) -> list[Shape]:
    """Return the shapes that a cluster supports. TiDB 6.5 does not enforce foreign keys."""
    return [each for each in SHAPES if cluster.release.version >= (6, 6) or len(each.tables) == 1]
