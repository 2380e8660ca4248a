"""Decides the time zone, the SQL mode and the columns with which SQL writes a table's old rows.

TiDB evaluates a table's expressions in the session that writes, and records neither its time zone
nor its SQL mode. Exports, undos and restores therefore follow the same rules:

    time zone   UTC, which has no repeated hour; the server's if an expression can depend on it
    SQL mode    strict; lenient if an expression can reject an old row, and then the writer must
                make sure that no value has changed
    columns     all but the generated ones
"""

from __future__ import annotations

import re

from bkctl.tidb.schema.ddl import KEY, quoted
from bkctl.tidb.schema.partial_indexes import parse_condition
from bkctl.tidb.schema.table_info import UNSIGNED, Column, Partition, Table
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import data_columns
from bkctl.user_data import private

UTC = "+00:00"
SERVER_ZONE = "IF(@@global.time_zone = 'SYSTEM', @@system_time_zone, @@global.time_zone)"
"""The zone of TiDB's new sessions. In CONVERT_TZ, SYSTEM would mean the zone of one host."""
SERVER_ZONE_QUERY = "SELECT @@global.time_zone, @@system_time_zone"
FROM_UTC = "CONVERT_TZ(", f", '{UTC}', @@time_zone)"
"""What encloses a TIMESTAMP's literal in UTC, so that it has that value in any session."""

LENIENT_MODE = "NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES"
STRICT_MODE = f"STRICT_ALL_TABLES,{LENIENT_MODE}"
"""Keeps an ID of 0 and invalid dates, and makes a value that does not fit its column an error."""
TIDB_SETTINGS = (
    "allow_auto_random_explicit_insert = 1, tidb_skip_utf8_check = 1, tidb_skip_ascii_check = 1"
)
"""Makes TiDB accept the IDs and the bytes that it has stored before."""

STRING_OR_NAME = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|`((?:[^`]|``)+)`""", re.DOTALL)
_TIME_FUNCTION = re.compile(r"(?<!up)date|time|minute|hour|day|week|month|quarter|year|\bextract")
_TIMES = kinds.MOMENTS | {kinds.TIME}
# TiDB stores these as UTF-8, and converts them when they are cast to bytes.
_CONVERTED_CHARSETS = frozenset({"gbk", "gb18030"})


class WriteRules:
    """What a table's expressions require of a session. Column names are in lowercase.

    `written` are the columns that a statement sets. These can depend on the time zone:

    - `zoned_columns`: stored generated columns.
    - `zoned_indexes`: indexes on virtual columns or expressions.
    - `zoned_filters`: partial indexes whose condition compares a TIMESTAMP with a local time.
    - `zoned_placing`: the columns that choose the partition.
    - `has_zoned_values`: any of these.
    - `zoned_checks`: CHECK constraints, which store nothing.
    - `needs_zone`: any of them all.
    """

    def __init__(self, table: Table) -> None:
        self.columns = {each.name.folded: each for each in table.columns}
        self.table, self.written = table, data_columns(table)
        self._inputs: dict[str, frozenset[str]] = {}
        self._zoned: set[str] = set()
        self._parsing: set[str] = set()
        for name in self.columns:
            self.inputs(name)
        zoned = [each for name, each in self.columns.items() if self.may_depend_on_zone(name)]
        virtual = {each.name.folded for each in zoned if each.is_virtual}
        indexes = table.index_info or ()
        self.zoned_columns = [each.name.folded for each in zoned if not each.is_virtual]
        self.zoned_indexes = [
            index for index in indexes if any(one.name.folded in virtual for one in index.columns)
        ]
        self.zoned_filters = [
            each
            for each in indexes
            if self._is_zoned(each.condition)
            and ((found := parse_condition(each.condition)) is None or found.constant)
        ]
        self._placing = self.partition_columns(table.partition) if table.partitions else []
        is_hashed = table.partition is not None and table.partition.type == KEY
        self.zoned_placing = [
            name
            for name in self._placing
            if name in virtual or (is_hashed and self.columns[name].type.kind == kinds.TIMESTAMP)
        ]
        self.has_zoned_values = bool(
            self.zoned_columns or self.zoned_indexes or self.zoned_filters or self.zoned_placing
        )
        checks = [each for each in table.constraints if each.enforced]
        self.zoned_checks = [each for each in checks if self._is_zoned(each.expr_string)]
        self.needs_zone = self.has_zoned_values or bool(self.zoned_checks)
        self.has_row_expressions = bool(checks) or len(self.written) < len(self.columns)
        """Whether a generated column or a CHECK constraint can make strict mode reject any row."""
        is_computed = table.partition is not None and table.partition.expr
        self.partition_dates = [
            e for e in self._placing if is_computed and self.columns[e].type.kind in kinds.MOMENTS
        ]
        """The columns in which a zero or invalid date makes strict mode reject the row."""

    @property
    def needs_lenient_mode(self) -> bool:
        """Whether an expression can make strict mode reject a row that the table had."""
        return self.has_row_expressions or bool(self.partition_dates)

    @property
    def has_local_times_in_keys(self) -> bool:
        """Whether index entries or partitions depend on a timestamp, not just on parsed text."""
        indexed = {each.name.folded for index in self.zoned_indexes for each in index.columns}
        names = {*filter(self.may_depend_on_zone, indexed), *self.zoned_placing}
        return bool(self.zoned_filters or names & self._zoned)

    @property
    def lenient_mode(self) -> str:
        """The SQL mode in which the table's expressions accept the most rows."""
        subtracts = any(
            " - " in _operators(each.generated_expr_string)
            and not each.has(UNSIGNED)
            and any(self.columns[one].has(UNSIGNED) for one in self.inputs(name))
            for name, each in self.columns.items()
        )
        return LENIENT_MODE + ",NO_UNSIGNED_SUBTRACTION" * subtracts

    @property
    def timestamps(self) -> list[Column]:
        """The written TIMESTAMP columns, with those first from which stored data is computed.

        TiDB converts them all to local time and back. A row in the hour that repeats after daylight
        saving time thus needs a fixed offset, which is that of its first timestamp.
        """
        indexed = (each.name.folded for index in self.zoned_indexes for each in index.columns)
        names = *self.zoned_columns, *filter(self.may_depend_on_zone, indexed), *self.zoned_placing
        used = {one for name in names for one in self.inputs(name)}
        found = (each for each in self.written if each.type.kind == kinds.TIMESTAMP)
        return sorted(found, key=lambda each: each.name.folded not in used)

    @property
    def create_settings(self) -> list[str]:
        """The session variables without which TiDB would refuse to create the table again."""
        counter = self.table.auto_increment_column
        uses = sum(counter.name.folded in e for e in self._inputs.values()) if counter else 0
        return ["tidb_enable_auto_increment_in_generated = 1"] * (uses > 1)

    def inputs(self, name: str) -> frozenset[str]:
        """Return the ordinary columns from which column `name` is generated, or else `{name}`."""
        if name in self._inputs:
            return self._inputs[name]
        column, self._inputs[name] = self.columns[name], frozenset()  # This ends a corrupt cycle.
        expression = column.generated_expr_string
        used = self.names_in(expression)
        inputs = frozenset[str]().union(*map(self.inputs, used))
        self._inputs[name] = inputs if expression else frozenset({name})
        if column.type.kind == kinds.TIMESTAMP or self._is_zoned(expression):
            self._zoned.add(name)
        # TiDB converts a text that ends with an offset.
        reads_times = column.type.kind in _TIMES or _TIME_FUNCTION.search(_operators(expression))
        if used & self._parsing or (reads_times and any(map(self._is_text, inputs))):
            self._parsing.add(name)
        return self._inputs[name]

    def names_in(self, expression: str) -> set[str]:
        """Return the columns that an expression names."""
        return {*map(name_of, STRING_OR_NAME.finditer(expression))} & self.columns.keys()

    def may_depend_on_zone(self, name: str) -> bool:
        """Return whether a column is generated, and the time zone can matter for some row."""
        is_generated = name in self.columns and bool(self.columns[name].generated_expr_string)
        return is_generated and (name in self._zoned or name in self._parsing)

    def partition_columns(self, partition: Partition | None) -> list[str]:
        """Return the columns that a PARTITION BY clause names."""
        if partition is None:
            return []
        named = (each.folded for each in partition.columns or ())
        return sorted(self.names_in(partition.expr)) or [e for e in named if e in self.columns]

    def _is_zoned(self, expression: str) -> bool:
        is_converted = "from_unixtime" in _operators(expression)
        return is_converted or bool(self.names_in(expression) & self._zoned)

    def _is_text(self, name: str) -> bool:
        return self.columns[name].type.kind in kinds.TEXTS | {kinds.JSON}


def name_of(found: re.Match[str]) -> str:
    """Return the lower-case name in a match of `STRING_OR_NAME`, or "" for a string."""
    return (found[1] or "").replace("``", "`").lower()


def _operators(expression: str) -> str:
    return STRING_OR_NAME.sub("", expression).lower()


def describe_full_counter(table: Table, name: str) -> list[str]:
    """Return a note if the next AUTO_INCREMENT value fits no partition or not its column."""
    column = table.auto_increment_column
    if column is None or (bits := kinds.INTEGER_BITS.get(column.type.kind)) is None:
        return []
    limit, parted = 1 << bits - (not column.has(UNSIGNED)), table.partition
    if parted and table.partitions:
        by = parted.expr or ", ".join(quoted(each.text) for each in parted.columns or ())
        bound = "".join(table.partitions[-1].less_than or ())
        if by.lower() == quoted(column.name.folded) and bound.isdecimal():
            limit = min(limit, int(bound))
    if table.auto_inc_id < limit:
        return []
    note = (
        f"its next AUTO_INCREMENT value, {private(table.auto_inc_id)}, does not fit the table, "
        "because TiDB reserves IDs in blocks. Before you insert rows, choose an N above all IDs in "
        f"use, and run: ALTER TABLE {private(name)} FORCE AUTO_INCREMENT = N"
    )
    return [note]


def server_zone(own: str, system: str) -> str:
    """Return the time zone of new sessions, given the row of `SERVER_ZONE_QUERY`."""
    zone = system if own.upper() == "SYSTEM" else own
    return UTC if zone in ("UTC", "Etc/UTC") else zone


def offset_at(moment: str, zone: str, given_in: str = f"'{UTC}'") -> str:
    """Return SQL for the offset, such as +02:00, of `zone` at `moment`. All arguments are SQL."""
    local, utc = (f"CONVERT_TZ({moment}, {given_in}, {each})" for each in (zone, f"'{UTC}'"))
    return f"LEFT(REPLACE(CONCAT('+', TIMEDIFF({local}, {utc})), '+-', '-'), 6)"


def survives_in(moment: str, zone: str) -> str:
    """Return a SQL condition that a `moment` in UTC is unchanged after a write in `zone`."""
    back = f"CONVERT_TZ(CONVERT_TZ({moment}, '{UTC}', {zone}), {zone}, '{UTC}')"
    return f"{back} = CAST({moment} AS DATETIME(6))"


def exact_value(column: Column, expression: str = "") -> str:
    """Return a column, or an expression of its type, so that comparisons ignore the collation."""
    name = expression or quoted(column.name.text)
    if column.type.kind not in kinds.TEXTS or column.type.charset == "binary":
        return name
    if column.type.charset in _CONVERTED_CHARSETS:
        name = f"CONVERT({name} USING utf8mb4)"
    # In TiDB 8.5.3, CAST(... AS BINARY) cuts a VARCHAR(N) to N bytes. The operator does not.
    return f"BINARY {name}"
