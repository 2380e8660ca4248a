"""Generates the CREATE statement for a table, view, sequence or database in a backup.

As in SHOW CREATE TABLE, TiDB-specific syntax goes in TiDB's conditional comments (/*T![feature] …
*/), so that other servers can run the statement too. Syntax that MariaDB does not support goes in
MySQL 8's version comments. The statements assume a session with `DDL_MODE` and the time zone
+00:00, in which invalid dates are allowed and TIMESTAMP defaults equal the stored values.

Foreign keys can be added in separate statements, as the referenced tables may be created later.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Iterator, Sequence

from bkctl.errors import UsageError
from bkctl.tidb.schema.identifiers import quoted as quoted
from bkctl.tidb.schema.meta_reader import Document
from bkctl.tidb.schema.table_info import (
    AUTO_INCREMENT,
    NO_DEFAULT,
    NOT_NULL,
    ON_UPDATE_NOW,
    PRIMARY,
    UNSIGNED,
    ZEROFILL,
    Column,
    FieldType,
    ForeignKey,
    Index,
    Partition,
    PartitionDefinition,
    PolicyRef,
    Table,
    TimeToLive,
)
from bkctl.user_data import private

_FLOAT, _DOUBLE, _TIMESTAMP, _DATE, _TIME, _DATETIME, _YEAR = 4, 5, 7, 10, 11, 12, 13
_BIT, _DECIMAL, _ENUM, _SET, _VECTOR = 16, 246, 247, 248, 225
_NAMES = {
    1: "tinyint",
    2: "smallint",
    3: "int",
    _FLOAT: "float",
    _DOUBLE: "double",
    _TIMESTAMP: "timestamp",
    8: "bigint",
    9: "mediumint",
    _DATE: "date",
    _TIME: "time",
    _DATETIME: "datetime",
    _YEAR: "year",
    15: "varchar",
    _BIT: "bit",
    _VECTOR: "vector",
    245: "json",
    _DECIMAL: "decimal",
    _ENUM: "enum",
    _SET: "set",
    249: "tinytext",
    250: "mediumtext",
    251: "longtext",
    252: "text",
    253: "varchar",
    254: "char",
}
_BINARY_NAMES = {
    15: "varbinary",
    249: "tinyblob",
    250: "mediumblob",
    251: "longblob",
    252: "blob",
    253: "varbinary",
    254: "binary",
}
_DISPLAYED = {1: 4, 2: 6, 3: 11, 8: 20, 9: 9, _YEAR: 4, 15: 5, _BIT: 1, 253: 5, 254: 1}
"""The types that are written with a length, and their default lengths."""

DDL_MODE = "ALLOW_INVALID_DATES"
_DECIMAL_LENGTH = 10
_NOW, _TODAY = "CURRENT_TIMESTAMP", "CURRENT_DATE"
RANGE, HASH, LIST, KEY = 1, 2, 3, 4
_PARTED_BY = {RANGE: "RANGE", HASH: "HASH", LIST: "LIST", KEY: "KEY"}
_REFER = {1: "RESTRICT", 2: "CASCADE", 3: "SET NULL", 4: "NO ACTION", 5: "SET DEFAULT"}
TIME_UNITS = (
    *("MICROSECOND", "SECOND", "MINUTE", "HOUR", "DAY", "WEEK", "MONTH", "QUARTER", "YEAR"),
    *("SECOND_MICROSECOND", "MINUTE_MICROSECOND", "MINUTE_SECOND", "HOUR_MICROSECOND"),
    *("HOUR_SECOND", "HOUR_MINUTE", "DAY_MICROSECOND", "DAY_SECOND", "DAY_MINUTE", "DAY_HOUR"),
    "YEAR_MONTH",
)
"""The time units in the order of TiDB's numbers for them, which start at 1."""

_ALGORITHMS = ("UNDEFINED", "MERGE", "TEMPTABLE")
_SECURITIES = ("DEFINER", "INVOKER")
_GLOBAL_TEMPORARY = 1
_ZERO_TIME = "0000-00-00 00:00:00"
_BLOB, _LONG_BLOB, _JSON = 252, 251, 245
_TOKEN = re.compile(r"`[^`]*`|'(?:[^'\\]|\\.)*'|[()]", re.DOTALL)
_ONLY_IN_MYSQL = re.compile("_0900_|gb18030")


def string_literal(text: str) -> str:
    """Return `text` as a quoted and escaped SQL string literal."""
    text = text.replace("\\", "\\\\").replace("'", "''").replace("\0", "\\0")
    return "'" + text.replace("\n", "\\n").replace("\r", "\\r") + "'"


def conditional(marker: str, text: str) -> str:
    """Wrap SQL in an executable comment, such as `/*T! … */`, that only some servers run.

    `marker` selects the servers. If `text` contains a comment delimiter, it is returned unwrapped,
    because other servers could end the comment early and run the rest.
    """
    return text if "*/" in text or "/*" in text else f"/*{marker} {text} */"


def _name_at(names: Sequence[str], number: int, enum_name: str, first: int = 0) -> str:
    """Return the SQL keyword for `number`, a value of an enum in TiDB's table metadata.

    `names` lists the keywords in order, starting with the one for the value `first`. For an unknown
    value, raise a UsageError in which `enum_name` describes the enum, such as "view algorithm".
    """
    if not first <= number < first + len(names):
        raise UsageError(
            f"the table's definition has the unknown {enum_name} {number}, which bkctl cannot "
            "write as SQL"
        )
    return names[number - first]


def create_database(document: Document, name: str) -> str:
    """Return the CREATE DATABASE statement for a DBInfo; `name` must already be quoted."""
    statement = f"CREATE DATABASE {name}"
    charset, collation = document.get("charset"), document.get("collate")
    if charset:
        statement += f" DEFAULT CHARACTER SET {charset}"
    if collation:
        statement += f" {_for_mysql(f'COLLATE {collation}')}"
    return statement


def create_statement(table: Table, name: str, foreign_keys: Iterable[str] = ()) -> str:
    """Return the CREATE TABLE, VIEW or SEQUENCE statement; `name` must already be quoted.

    `foreign_keys` are the constraint clauses to include in the statement. Raise UsageError if the
    definition has a feature that bkctl cannot express in SQL.
    """
    if table.view is not None:
        return _create_view(table, name)
    if table.sequence is not None:
        return _create_sequence(table, name)
    is_temporary = table.temp_table_type == _GLOBAL_TEMPORARY
    kind, engine = ("GLOBAL TEMPORARY TABLE", "memory") if is_temporary else ("TABLE", "InnoDB")
    inside = [_column(table, each) for each in table.columns if not each.hidden]
    if table.pk_is_handle:
        primary = quoted(table.primary_columns[0].name.text)
        inside.append(f"PRIMARY KEY ({primary}) /*T![clustered_index] CLUSTERED */")
    lines = ",\n".join(f"  {line}" for line in inside)
    for index in table.indexes:
        line = f",\n  {index_definition(table, index)}"
        marker = _servers_with(table, index)
        lines += f" {conditional(marker, line)}" if marker else line
    for constraint in table.constraints:
        unless = "" if constraint.enforced else " /*!80016 NOT ENFORCED */"
        named = quoted(constraint.name.text)
        lines += f",\n  CONSTRAINT {named} CHECK ({constraint.expr_string}){unless}"
    lines += "".join(f",\n  {line}" for line in foreign_keys)
    parted = _partition(table.partition) if table.partition and table.partition.enable else ""
    return f"CREATE {kind} {name} (\n{lines}\n) ENGINE={engine}{_options(table)}{parted}"


def default_statements(table: Table, name: str) -> Iterator[str]:
    """Yield an ALTER TABLE statement for each nullable column whose default was dropped.

    CREATE TABLE cannot express this: it gives such a column the default NULL.
    """
    for column in table.columns if table.view is None else ():
        is_computed = column.generated_expr_string or column.has(AUTO_INCREMENT)
        if column.has(NO_DEFAULT) and not column.has(NOT_NULL) and not is_computed:
            yield f"ALTER TABLE {name} ALTER COLUMN {quoted(column.name.text)} DROP DEFAULT"


def add_foreign_key(foreign_key: ForeignKey, name: str, to: str) -> str:
    """Return the ALTER TABLE statement that adds a foreign key to the table `name`.

    `to` is the referenced table. Both names must already be quoted.
    """
    return f"ALTER TABLE {name} ADD {foreign_key_clause(foreign_key, to)}"


def foreign_key_clause(foreign_key: ForeignKey, to: str) -> str:
    """Return the CONSTRAINT clause of a foreign key to the table `to`, which is already quoted."""
    columns = ", ".join(quoted(each.text) for each in foreign_key.cols or ())
    referred = ", ".join(quoted(each.text) for each in foreign_key.ref_cols or ())
    statement = (
        f"CONSTRAINT {quoted(foreign_key.name.text)} "
        f"FOREIGN KEY ({columns}) REFERENCES {to} ({referred})"
    )
    for event, option in (("DELETE", foreign_key.on_delete), ("UPDATE", foreign_key.on_update)):
        if option in _REFER:
            statement += f" ON {event} {_REFER[option]}"
    return statement


def _create_view(table: Table, name: str) -> str:
    assert table.view is not None
    view, definer = table.view, table.view.definer
    columns = ", ".join(quoted(each.name.text) for each in table.columns)
    by = ""
    if definer is not None:
        by = " " + conditional("T!", f"DEFINER={'@'.join(map(quoted, definer.account))}")
    algorithm = _name_at(_ALGORITHMS, view.algorithm, "view algorithm")
    security = _name_at(_SECURITIES, view.security, "SQL SECURITY setting")
    return (
        f"CREATE ALGORITHM={algorithm}{by} "
        f"SQL SECURITY {security} VIEW {name} ({columns}) AS {view.select}"
    )


def _create_sequence(table: Table, name: str) -> str:
    assert table.sequence is not None
    sequence = table.sequence
    statement = (
        f"CREATE SEQUENCE {name} START WITH {sequence.start} MINVALUE {sequence.min_value} "
        f"MAXVALUE {sequence.max_value} INCREMENT BY {sequence.increment} "
        + (f"CACHE {sequence.cache_value}" if sequence.has_cache else "NOCACHE")
        + (" CYCLE" if sequence.is_cycle else " NOCYCLE")
    )
    return statement + (f" COMMENT={string_literal(sequence.comment)}" if sequence.comment else "")


def _column(table: Table, column: Column) -> str:
    words = [quoted(column.name.text), type_of(column.type), _charset(table, column.type)]
    if column.generated_expr_string:
        kind = "STORED" if column.generated_stored else "VIRTUAL"
        words.append(f"GENERATED ALWAYS AS ({column.generated_expr_string}) {kind}")
    # With an explicit NOT NULL, TiDB ignores the default '' of a TEXT column in the primary key.
    keeps_default = column.type.kind in (_BLOB, _LONG_BLOB) and _default(column) == "DEFAULT ''"
    keeps_default |= column.type.kind == _YEAR and column.default is None  # It would get 0.
    if column.has(NOT_NULL):
        words.append("" if keeps_default and column.has(PRIMARY) else "NOT NULL")
    elif column.type.kind == _TIMESTAMP:
        words.append("NULL")
    if column.has(AUTO_INCREMENT):
        words.append("AUTO_INCREMENT")
    elif not column.generated_expr_string:
        words.append(_default(column))
    if column.has(ON_UPDATE_NOW):
        words.append(f"ON UPDATE {_NOW}{_fraction(column.type)}")
    if table.auto_random_bits and column.id == table.primary_columns[0].id:
        bits = f"{table.auto_random_bits}"
        if table.auto_random_range_bits not in (0, 64):
            bits += f", {table.auto_random_range_bits}"
        words.append(f"/*T![auto_rand] AUTO_RANDOM({bits}) */")
    if column.comment:
        words.append(f"COMMENT {string_literal(column.comment)}")
    return " ".join(word for word in words if word)


def type_of(kind: FieldType) -> str:
    """Return a column type in SQL, with its length and sign but without its character set."""
    names = _NAMES | _BINARY_NAMES if kind.charset == "binary" else _NAMES
    name = names.get(kind.kind)
    if name is None:
        raise UsageError(
            f"the table has a column of type {kind.kind} (a numeric type code in TiDB's "
            "metadata), which is unknown to bkctl"
        )
    if kind.kind in (_ENUM, _SET):
        name += f"({','.join(string_literal(each) for each in kind.elements or ())})"
    elif kind.kind in (_TIMESTAMP, _DATETIME, _TIME):
        name += _fraction(kind)
    elif kind.kind in (_FLOAT, _DOUBLE):
        name += f"({kind.length},{kind.decimals})" if kind.decimals >= 0 < kind.length else ""
    elif kind.kind == _DECIMAL:
        name += f"({_or_else(kind.length, _DECIMAL_LENGTH)},{max(kind.decimals, 0)})"
    elif kind.kind in _DISPLAYED:
        name += f"({_or_else(kind.length, _DISPLAYED[kind.kind])})"
    elif kind.kind == _VECTOR and kind.length >= 0:
        name += f"({kind.length})"
    is_number = kind.kind in (1, 2, 3, 8, 9, _FLOAT, _DOUBLE, _DECIMAL)
    name += " unsigned" if is_number and kind.flags & UNSIGNED else ""
    return name + (" zerofill" if is_number and kind.flags & ZEROFILL else "")


def _or_else(length: int, default: int) -> int:
    return default if length < 0 else length


def _fraction(kind: FieldType) -> str:
    return f"({kind.decimals})" if kind.decimals > 0 else ""


def _charset(table: Table, kind: FieldType) -> str:
    """Return a string column's CHARACTER SET clause, or "" if it matches the table's."""
    is_text = kind.kind in _BINARY_NAMES and kind.charset != "binary"
    if not (is_text or kind.kind in (_ENUM, _SET)):
        return ""
    if not kind.charset or (kind.charset, kind.collation) == (table.charset, table.collate):
        return ""
    return _for_mysql(f"CHARACTER SET {kind.charset} COLLATE {kind.collation}")


def _for_mysql(charset: str) -> str:
    """Return the CHARACTER SET or COLLATE clause `charset` in a form that MariaDB also accepts.

    A clause that MariaDB does not support is wrapped in a comment that only TiDB and MySQL 8 run.
    """
    return f"/*!80000 {charset} */" if _ONLY_IN_MYSQL.search(charset) else charset


def _default(column: Column) -> str:
    # TiDB flags a NOT NULL TEXT column with the default '' as having none, but uses it.
    is_used = column.default == "" and column.type.kind in (_BLOB, _LONG_BLOB)
    if column.has(NO_DEFAULT) and not (is_used and not column.has(PRIMARY)):
        return ""
    kind, default = column.type.kind, column.default
    if kind == _BIT and column.default_bit and not column.default_is_expr:
        bits = int.from_bytes(base64.b64decode(column.default_bit), "big")
        return f"DEFAULT b'{bits:b}'"
    if kind == _JSON and default == "null" and not column.default_is_expr:
        default = ""  # TiDB accepts only this literal, and stores it as null.
    if default is None:
        return "" if column.has(NOT_NULL) else "DEFAULT NULL"
    text = str(default)
    if text.upper() == _NOW and kind in (_TIMESTAMP, _DATETIME, _DATE):
        return f"DEFAULT {_NOW}{_fraction(column.type)}"
    if text.upper() == _TODAY and kind in (_TIMESTAMP, _DATETIME, _DATE):
        return f"DEFAULT ({_TODAY})"
    if column.default_is_expr:
        if not text.lower().startswith("nextval("):
            return f"DEFAULT ({text})"
        # Older versions of TiDB have no parentheses here, and MySQL has no sequences.
        clause = f"DEFAULT {text}"
        return " ".join(dict.fromkeys(conditional(each, clause) for each in ("T!", "M!100303")))
    if text == _ZERO_TIME and kind in (_TIMESTAMP, _DATETIME) and column.type.decimals > 0:
        return "DEFAULT 0"  # TiDB would store the quoted form with fractional digits.
    if "\ufffd" in text and column.type.charset == "binary" and column.type.length >= 0:
        # TiDB's metadata has three bytes for each byte that is not UTF-8, which may be too many.
        text = text.encode()[: column.type.length].decode(errors="ignore")
    return f"DEFAULT {string_literal(text)}"


def _servers_with(table: Table, index: Index) -> str:
    """Return the comment marker of the servers that support an index, or "" if all do.

    Only TiDB has partial indexes, and MariaDB has no expression indexes.
    """
    if index.condition:
        return "T!"
    return "!80013" * any((table.cols or [])[each.offset].hidden for each in index.columns)


def index_definition(table: Table, index: Index) -> str:
    """Return the SQL clause that defines an index, for CREATE TABLE or ALTER TABLE ... ADD."""
    if index.is_columnar:
        raise UsageError(
            f"the table has an index {private(ascii(index.name.text))} of a kind that only TiFlash "
            "supports (vector, inverted or full-text), which bkctl cannot re-create"
        )
    parts = []
    for each in index.columns:
        column = (table.cols or [])[each.offset]
        if column.hidden:
            parts.append(f"({column.generated_expr_string})")
        else:
            parts.append(
                quoted(column.name.text) + (f"({each.length})" if each.length != -1 else "")
            )
    kind = "PRIMARY KEY" if index.is_primary else f"KEY {quoted(index.name.text)}"
    if index.is_unique and not index.is_primary:
        kind = f"UNIQUE {kind}"
    line = f"{kind} ({', '.join(parts)})"
    if index.condition:
        line += f" WHERE {index.condition}"
    # Some indexes are themselves written in a comment, and comments cannot be nested.
    is_in_comment = bool(_servers_with(table, index))
    if index.is_invisible:
        line += " INVISIBLE" if is_in_comment else " /*!80000 INVISIBLE */"
    if index.comment:
        line += f" COMMENT {string_literal(index.comment)}"
    if index.is_primary:
        how = "CLUSTERED" if table.is_clustered else "NONCLUSTERED"
        line += f" /*T![clustered_index] {how} */"
    if index.is_global:
        line += " GLOBAL" if is_in_comment else " /*T![global_index] GLOBAL */"
    return line


def _options(table: Table) -> str:
    """Return the table options for CREATE TABLE, such as the next AUTO_INCREMENT value."""
    parts = []
    if table.charset:
        parts.append(_for_mysql(f"DEFAULT CHARSET={table.charset}"))
    if table.collate:
        parts.append(_for_mysql(f"COLLATE={table.collate}"))
    if table.compression:
        parts.append(f"COMPRESSION={string_literal(table.compression)}")
    if table.auto_inc_id > 1:
        parts.append(f"AUTO_INCREMENT={table.auto_inc_id}")
    if table.auto_id_cache:
        parts.append(f"/*T![auto_id_cache] AUTO_ID_CACHE={table.auto_id_cache} */")
    if table.auto_rand_id > 1:
        parts.append(f"/*T![auto_rand_base] AUTO_RANDOM_BASE={table.auto_rand_id} */")
    if table.shard_row_id_bits:
        parts.append(f"/*T! SHARD_ROW_ID_BITS={table.shard_row_id_bits} */")
    if table.pre_split_regions:
        parts.append(f"/*T! PRE_SPLIT_REGIONS={table.pre_split_regions} */")
    if table.comment:
        parts.append(f"COMMENT={string_literal(table.comment)}")
    if table.temp_table_type == _GLOBAL_TEMPORARY:
        parts.append("ON COMMIT DELETE ROWS")
    parts += [_placement(table.policy), _ttl(table.ttl) if table.ttl else ""]
    return "".join(f" {part}" for part in parts if part)


def _placement(policy: PolicyRef | None) -> str:
    if policy is None:
        return ""
    return conditional("T![placement]", f"PLACEMENT POLICY={quoted(policy.name.text)}")


def _ttl(ttl: TimeToLive) -> str:
    unit = _name_at(TIME_UNITS, ttl.interval_time_unit, "TTL time unit", first=1)
    parts = [
        f"TTL={quoted(ttl.column.text)} + INTERVAL {ttl.interval_expr} {unit}",
        f"TTL_ENABLE='{'ON' if ttl.enable else 'OFF'}'",
    ]
    if ttl.job_interval:
        parts.append(f"TTL_JOB_INTERVAL={string_literal(ttl.job_interval)}")
    return " ".join(conditional("T![ttl]", part) for part in parts)


def _partition(partition: Partition) -> str:
    how = _PARTED_BY.get(partition.type)
    if how is None:
        raise UsageError(
            f"the table has the unknown partitioning type {partition.type}, which bkctl "
            "cannot write as SQL"
        )
    definitions = partition.definitions or []
    columns = ", ".join(quoted(each.text) for each in partition.columns or ())
    if how == "KEY":
        by = f"KEY ({'' if partition.is_empty_columns else columns})"
    elif columns:
        by = f"{how} COLUMNS ({columns})"
    else:
        by = f"{how} ({_without_outer_parentheses(partition.expr)})"
    numbered = [f"p{number}" for number in range(len(definitions))]
    is_numbered = numbered == [each.name.text for each in definitions]
    has_more = any(each.comment or each.policy for each in definitions)
    if partition.type in (HASH, KEY) and is_numbered and not has_more:
        return f"\nPARTITION BY {by} PARTITIONS {len(definitions)}"
    parts = ",\n ".join(partition_definition(partition.type, each) for each in definitions)
    return f"\nPARTITION BY {by}\n({parts})"


def _without_outer_parentheses(expression: str) -> str:
    """Remove the parentheses that TiDB adds around a partitioning expression when it stores it."""
    depth = 0
    for token in _TOKEN.finditer(expression) if expression.startswith("(") else ():
        depth += {"(": 1, ")": -1}.get(token[0], 0)
        if not depth:
            return expression[1:-1] if token.end() == len(expression) else expression
    return expression


def partition_definition(kind: int, each: PartitionDefinition) -> str:
    """Return the clause that defines one partition, for the partitioning type `kind`."""
    line = f"PARTITION {quoted(each.name.text)}"
    if kind == RANGE:
        line += f" VALUES LESS THAN ({', '.join(each.less_than or ())})"
    elif kind == LIST:
        rows = each.in_values or [["DEFAULT"]]
        values = (f"({', '.join(row)})" if len(row) > 1 else "".join(row) for row in rows)
        line += f" VALUES IN ({', '.join(values)})"
    if each.comment:
        line += f" COMMENT {string_literal(each.comment)}"
    return line + (f" {_placement(each.policy)}" if each.policy else "")
