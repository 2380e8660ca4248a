"""Generates random tables, views and sequences from TiDB's DDL grammar.

The same seed always gives the same statements. Not every statement is valid: a test runs them on a
real TiDB and keeps what that accepts. The statements expect the sequence `numbers`, the table
`parent` and the placement policy `bkctl_random` of `SHARED` to exist.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from tests.tidb.random_columns import (
    NAMES,
    TEXTS,
    Column,
    literal,
    quote,
    random_column,
    random_expression,
)

SHARED = (
    "CREATE PLACEMENT POLICY IF NOT EXISTS bkctl_random FOLLOWERS=2",
    "CREATE SEQUENCE numbers",
    "CREATE TABLE parent (id INT PRIMARY KEY)",
    "INSERT INTO parent VALUES (1), (2)",
)
TTL_UNITS = (
    *("MICROSECOND", "SECOND", "MINUTE", "HOUR", "DAY", "WEEK", "MONTH", "QUARTER", "YEAR"),
    *("SECOND_MICROSECOND", "MINUTE_MICROSECOND", "MINUTE_SECOND", "HOUR_MICROSECOND"),
    *("HOUR_SECOND", "HOUR_MINUTE", "DAY_MICROSECOND", "DAY_SECOND", "DAY_MINUTE", "DAY_HOUR"),
    "YEAR_MONTH",
)
_NOT_INDEXED = ("json", "vector")


@dataclass(frozen=True)
class Definition:
    """The statement that creates an object, and those that fill and alter it afterwards."""

    name: str
    kind: str
    create: str
    changes: tuple[str, ...] = ()


def random_definition(seed: int) -> Definition:
    random = Random(seed)
    name = f"{random.choice(NAMES) if random.random() < 0.15 else 't'}{seed}"
    kind = random.choices(("table", "sequence", "view"), (90, 7, 3))[0]
    if kind == "table":
        return _Table(random, name, seed).build()
    return (_sequence if kind == "sequence" else _view)(random, name)


def _sequence(random: Random, name: str) -> Definition:
    name = name.replace(".", "_")  # TiDB's NEXTVAL cannot find a name that contains a dot.
    low = random.choice((-1000, -20, 1, 50))
    high = low + random.choice((10, 25, 5000))
    step = random.choice((1, 1, 3, 7, -1, -3))
    start = random.randint(low, high)
    create = (
        f"CREATE SEQUENCE {quote(name)} START WITH {start} MINVALUE {low} "
        f"MAXVALUE {high} INCREMENT BY {step} {random.choice(('NOCACHE', 'CACHE 2', 'CACHE 50'))} "
        f"{random.choice(('CYCLE', 'NOCYCLE'))} COMMENT {literal(random.choice(TEXTS))}"
    )
    changes = [f"DO NEXTVAL({quote(name)})"] * random.choice((0, 1, 5, 12))
    if random.random() < 0.2:
        # Before START, TiDB does not keep to the increment, so there is nothing to compare with.
        restart = random.randrange(start, high + 1 if step > 0 else low - 1, step)
        changes.append(f"ALTER SEQUENCE {quote(name)} RESTART WITH {restart}")
    return Definition(name, "sequence", create, tuple(changes))


def _view(random: Random, name: str) -> Definition:
    algorithm = random.choice(("UNDEFINED", "MERGE", "TEMPTABLE"))
    create = (
        f"CREATE ALGORITHM={algorithm} SQL SECURITY {random.choice(('DEFINER', 'INVOKER'))} "
        f"VIEW {quote(name)} {random.choice(('', '(a, `b c`)'))} AS SELECT id, "
        f"{literal(random.choice(TEXTS))} AS x FROM parent WHERE id > 1"
    )
    return Definition(name, "view", create)


class _Table:
    def __init__(self, random: Random, name: str, seed: int) -> None:
        self.random, self.name, self.seed = random, name, seed
        self.numbers = iter(range(1, 1000))
        self.columns = [self._column() for _ in range(random.randint(1, 6))]
        self.lines: list[str] = []
        self.options: list[str] = []
        self.is_partitioned = self._chance(0.3)

    def build(self) -> Definition:
        partitioning = self._partitioning() if self.is_partitioned else ""
        self._add_primary_key()
        if self._chance(0.25):
            self.columns.append(self._generated_column())
        self.lines += [self._index() for _ in range(self.random.choice((0, 1, 1, 2, 3)))]
        self._add_constraints()
        self._add_options()
        is_temporary = self._chance(0.02)
        create = (
            f"CREATE {'GLOBAL TEMPORARY ' if is_temporary else ''}TABLE {quote(self.name)} "
            f"({', '.join([*map(str, self.columns), *self.lines])}) {' '.join(self.options)} "
            f"{partitioning}{' ON COMMIT DELETE ROWS' if is_temporary else ''}"
        )
        changes = self._inserts()
        for _ in range(self.random.choice((0, 0, 1, 1, 2, 3))):
            changes.append(f"ALTER TABLE {quote(self.name)} {self._alteration()}")
        return Definition(self.name, "table", create, (*changes, *self._inserts()))

    def _chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def _column(self, family: str = "") -> Column:
        return random_column(self.random, next(self.numbers), family)

    def _new_column(self, family: str, kind: str, values: tuple[str, ...]) -> Column:
        column = Column(quote(f"k{next(self.numbers)}"), family, kind, values)
        self.columns.insert(self.random.randint(0, len(self.columns)), column)
        return column

    def _generated_column(self) -> Column:
        expression = random_expression(self.random, self.random.choice(self.columns))
        options = f"AS ({expression}) {self.random.choice(('VIRTUAL', 'STORED'))}"
        return Column(quote(f"g{next(self.numbers)}"), "text", "VARCHAR(255)", (), options, False)

    def _key_part(self, column: Column) -> str:
        has_prefix = column.family == "blob" or (
            column.family == "text" and "(40)" in column.type and self._chance(0.3)
        )
        return column.name + ("(3)" if has_prefix else "")

    def _key_columns(self) -> list[Column]:
        columns = [each for each in self.columns if each.family not in _NOT_INDEXED]
        return self.random.sample(columns, min(len(columns), self.random.randint(1, 2)))

    def _add_primary_key(self) -> None:
        choice = self.random.choice
        how = (
            "NONCLUSTERED GLOBAL" if self.is_partitioned else choice(("CLUSTERED", "NONCLUSTERED"))
        )
        kind = choice(("none", "increment", "increment", "random", "columns", "columns"))
        if kind == "increment":
            size = choice(("INT", "BIGINT", "BIGINT UNSIGNED", "BIGINT UNSIGNED", "DOUBLE"))
            high = {"BIGINT": "9223372036854775807", "BIGINT UNSIGNED": "10000000000000000000"}
            explicit = high.get(size, "1000") if self._chance(0.3) else "90000"
            column = self._new_column("integer", size, ("NULL", "NULL", "NULL", explicit))
            column.options = "AUTO_INCREMENT"
            self.lines.append(
                choice((f"PRIMARY KEY ({column.name}) {how}", f"KEY ({column.name})"))
            )
        elif kind == "random" and not self.is_partitioned:
            column = self._new_column("integer", choice(("BIGINT", "BIGINT UNSIGNED")), ("NULL",))
            column.options = f"AUTO_RANDOM{choice(('', '(3)', '(6, 40)'))}"
            rest = f", {self._key_part(self._new_column('integer', 'INT', ('1', '2')))}"
            self.lines.append(f"PRIMARY KEY ({column.name}{choice(('', rest))}) CLUSTERED")
            self.options.append(choice(("", "AUTO_RANDOM_BASE=500", "PRE_SPLIT_REGIONS=1")))
        elif kind == "columns" and (columns := self._key_columns()):
            if self.is_partitioned and self._chance(0.6):
                columns = [*self.partition_columns, *columns]
                columns = list({each.name: each for each in columns}.values())
                how = choice(("CLUSTERED", "NONCLUSTERED"))
            for column in columns:
                column.options = column.options.removeprefix("NULL")
            self.lines.append(f"PRIMARY KEY ({', '.join(map(self._key_part, columns))}) {how}")
        elif self._chance(0.4):
            self.options.append(
                choice(("SHARD_ROW_ID_BITS=4", "SHARD_ROW_ID_BITS=2 PRE_SPLIT_REGIONS=1"))
            )

    def _index(self) -> str:
        random = self.random
        parts = [self._key_part(each) for each in self._key_columns()]
        source = random.choice([each for each in self.columns if "AUTO_" not in each.options])
        if source.family == "json":
            parts.append(f"(CAST({source.name} AS UNSIGNED ARRAY))")
        elif not parts or self._chance(0.25):
            parts.append(f"({random_expression(random, source)})")
        is_unique = self._chance(0.3)
        options = [
            "USING HASH" if self._chance(0.1) else "",
            "INVISIBLE" if self._chance(0.25) else "",
            f"COMMENT {literal(random.choice(TEXTS))}" if self._chance(0.2) else "",
            "GLOBAL" if self.is_partitioned and (is_unique or self._chance(0.2)) else "",
        ]
        name = quote(f"{random.choice(NAMES) if self._chance(0.2) else 'i'}{next(self.numbers)}")
        return (
            f"{'UNIQUE ' if is_unique else ''}KEY {name} ({', '.join(parts)}) {' '.join(options)}"
        )

    def _check(self) -> str:
        column = self.random.choice([each for each in self.columns if "AUTO_" not in each.options])
        name = self.random.choice(
            ("", f"CONSTRAINT {quote(f'ck {self.seed} {next(self.numbers)}')}")
        )
        condition = f"{column.name} IS NULL OR LENGTH({column.name}) <> LENGTH('*/ ''never'' \\\\')"
        return f"{name} CHECK ({condition}) {self.random.choice(('', 'NOT ENFORCED'))}"

    def _add_constraints(self) -> None:
        if self._chance(0.2):
            self.lines.append(self._check())
        if not self.is_partitioned and self._chance(0.12):
            column = self._new_column("integer", "INT", ("1", "2", "NULL"))
            actions = ("CASCADE", "SET NULL", "RESTRICT", "NO ACTION")
            on = [f"ON {each} {self.random.choice(actions)}" for each in ("DELETE", "UPDATE")]
            self.lines.append(
                f"CONSTRAINT {quote(f'fk{self.seed}')} FOREIGN KEY ({column.name}) REFERENCES "
                f"parent (id) {' '.join(on[: self.random.randint(0, 2)])}"
            )

    def _add_options(self) -> None:
        choice = self.random.choice
        charsets = ("CHARSET=latin1", "CHARSET=gbk", "CHARSET=binary", "CHARSET=utf8")
        for probability, option in (
            (0.25, choice((*charsets, "COLLATE=utf8mb4_general_ci", "COLLATE=utf8mb4_0900_ai_ci"))),
            (0.2, f"COMMENT={literal(choice(TEXTS))}"),
            (0.25, f"AUTO_ID_CACHE={choice((1, 1, 100))}"),
            (0.1, "AUTO_INCREMENT=77"),
            (0.05, "COMPRESSION='zlib'"),
            (0.04, "PLACEMENT POLICY=bkctl_random"),
        ):
            if self._chance(probability):
                self.options.append(option)
        if self._chance(0.12):
            column = self._new_column("time", choice(("DATE", "DATETIME")), ("'2999-01-01'",))
            unit = choice(TTL_UNITS)
            interval = "'1:30'" if "_" in unit else choice(("3", "'2'", "1.5"))
            self.options.append(
                f"TTL={column.name} + INTERVAL {interval} {unit} "
                + choice(("", "TTL_ENABLE='OFF'", "TTL_JOB_INTERVAL='7h'"))
            )

    def _partitioning(self) -> str:
        choice = self.random.choice
        number = self._new_column("integer", choice(("INT", "BIGINT UNSIGNED")), ("1", "2", "15"))
        self.partition_columns = [number]
        n = number.name
        kind = choice(("hash", "key", "range", "list", "range columns", "list columns", "interval"))
        if kind in ("hash", "key"):
            by = choice((f"HASH ({n})", f"HASH ({n} DIV 2)")) if kind == "hash" else f"KEY ({n})"
            named = "(PARTITION a COMMENT 'it''s', PARTITION `b c`)"
            return f"PARTITION BY {by} {choice(('PARTITIONS 3', named))}"
        if kind == "interval":
            return (
                f"PARTITION BY RANGE ({n}) INTERVAL (10) FIRST PARTITION LESS THAN (10) "
                "LAST PARTITION LESS THAN (20) NULL PARTITION MAXVALUE PARTITION"
            )
        if kind == "range":
            by, bounds = f"RANGE ({choice((n, f'{n} + 1'))})", ["(2)", "(5 + 5)", "MAXVALUE"]
        elif kind == "list":
            by, bounds = f"LIST ({n})", ["(1, NULL)", choice(("(2, 15)", "(2, DEFAULT)"))]
        else:
            text = choice([each for each in TEXTS if each.strip()])
            other, low = choice(
                (
                    (("text", "VARCHAR(20)"), literal(text)),
                    (("text", "VARBINARY(20)"), choice((literal(text), "0x00ff"))),
                    (("time", "DATE"), "'2020-01-02'"),
                    (("duration", "TIME"), "'01:02:03'"),
                )
            )
            column = self._new_column(*other, (low,))
            self.partition_columns.append(column)
            is_pair = self._chance(0.5)
            by = f"{kind.upper()} ({column.name}{f', {n}' if is_pair else ''})"
            if kind == "range columns":
                pairs = [f"({low}, 2)", "(MAXVALUE, MAXVALUE)"]
                bounds = pairs if is_pair else [f"({low})", "(MAXVALUE)"]
            elif is_pair:
                bounds = [
                    f"(({low}, 1), (NULL, NULL))",
                    choice((f"(({low}, 2), DEFAULT)", "(DEFAULT)")),
                ]
            else:
                bounds = [f"({low})", choice(("(NULL, DEFAULT)", "(DEFAULT)"))]
        clause = "LESS THAN" if kind.startswith("range") else "IN"
        listed = (f"PARTITION p{i} VALUES {clause} {each}" for i, each in enumerate(bounds))
        return f"PARTITION BY {by} ({', '.join(listed)})"

    def _alteration(self) -> str:
        random = self.random
        old = random.choice(self.columns)
        kind = random.choice(("add", "add", "add", "drop", "modify", "rename", "index", "other"))
        if kind == "add":
            return f"ADD COLUMN {self._column()} {random.choice(('', 'FIRST'))}"
        if kind == "index":
            return f"ADD {self._index()}"
        if kind == "other":
            return random.choice(
                (
                    f"ALTER COLUMN {old.name} DROP DEFAULT",
                    f"ALTER COLUMN {old.name} SET DEFAULT {random.choice(old.values or ('1',))}",
                    f"ADD {self._check()}",
                    "CONVERT TO CHARACTER SET utf8mb4",
                    "DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_unicode_ci",
                    "AUTO_INCREMENT=500000",
                    "SHARD_ROW_ID_BITS=0",
                    "TRUNCATE PARTITION p0",
                    "REMOVE PARTITIONING",
                )
            )
        if kind == "modify":
            changed = self._column(old.family)
            return f"MODIFY COLUMN {old.name} {changed.type} {changed.options}"
        old.is_written = False
        if kind == "drop":
            return f"DROP COLUMN {old.name}"
        return f"RENAME COLUMN {old.name} TO {quote(f'r{next(self.numbers)}')}"

    def _inserts(self) -> list[str]:
        columns = [each for each in self.columns if each.is_written]
        rows = (", ".join(self.random.choice(each.values) for each in columns) for _ in range(4))
        names, values = ", ".join(each.name for each in columns), "), (".join(rows)
        return [f"INSERT IGNORE INTO {quote(self.name)} ({names}) VALUES ({values})"]
