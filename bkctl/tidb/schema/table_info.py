"""Models the fields of TiDB's TableInfo that DDL and row decoding need; others are ignored.

Source: TiDB's meta/model package, which defines the JSON field names.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.tidb.schema.counters import decode_next_value
from bkctl.tidb.schema.meta_reader import Document, TableInfo, objects_in
from bkctl.tidb.schema.old_charsets import with_current_charsets
from bkctl.tidb.schema.table_info_header import CONDITION, CONDITION_IN_8_5
from bkctl.tidb.schema.table_info_header import PUBLIC as PUBLIC
from bkctl.tidb.schema.table_info_header import Name as Name
from bkctl.user_data import private

NOT_NULL, PRIMARY, UNSIGNED, ZEROFILL = 1, 2, 32, 64
AUTO_INCREMENT, NO_DEFAULT, ON_UPDATE_NOW = 512, 4096, 8192
BECOMES_NOT_NULL = 1 << 20
"""The flag of a column while MODIFY COLUMN checks that it has no NULL."""


class Bits(bytes):
    """The value of a BIT column, which must be shown as binary even if it looks like text."""


class FieldType(Struct, frozen=True):
    """A column's type; a `length` or `decimals` of -1 means the type's default."""

    kind: int = field(name="Tp")
    flags: int = field(name="Flag")
    length: int = field(name="Flen")
    decimals: int = field(name="Decimal")
    charset: str = field(name="Charset", default="")
    collation: str = field(name="Collate", default="")
    elements: list[str] | None = field(name="Elems", default=None)


class Column(Struct, frozen=True):
    """A column definition (TiDB's ColumnInfo).

    `origin_default` is the value for rows written before the column was added. `hidden` columns
    hold the expressions of expression indexes. While MODIFY COLUMN changes the type in place, a
    written value must also fit `changing_type`.
    """

    id: int
    name: Name
    type: FieldType
    state: int
    offset: int = 0
    origin_default: str | float | None = None
    origin_default_bit: str | None = None
    default: str | float | None = None
    default_bit: str | None = None
    default_is_expr: bool = False
    generated_expr_string: str = ""
    generated_stored: bool = False
    comment: str = ""
    hidden: bool = False
    changing_type: FieldType | None = None

    def has(self, flag: int) -> bool:
        """Return whether any of the bits in `flag` is set in the column's type flags."""
        return bool(self.type.flags & flag)

    @property
    def is_virtual(self) -> bool:
        """Whether this is a virtual generated column, which is not stored in rows."""
        return bool(self.generated_expr_string) and not self.generated_stored


class IndexColumn(Struct, frozen=True):
    """An indexed column: its `offset` in the table, and its prefix `length` (-1: no prefix)."""

    name: Name
    offset: int
    length: int = -1


class Index(Struct, frozen=True):
    """An index definition; vector, inverted and full-text indexes exist only in TiFlash.

    A partial index has entries only for the rows that meet its `condition`, which is SQL.
    """

    id: int
    name: Name = field(name="idx_name")
    columns: list[IndexColumn] = field(name="idx_cols")
    state: int
    comment: str = ""
    is_unique: bool = False
    is_primary: bool = False
    is_invisible: bool = False
    is_global: bool = False
    mv_index: bool = False
    global_index_version: int = 0
    condition: str = field(name=CONDITION, default="")
    vector_index: object = None
    inverted_index: object = None
    full_text_index: object = None

    @property
    def is_columnar(self) -> bool:
        """Whether the index is stored only in TiFlash and has no keys in TiKV."""
        kinds = (self.vector_index, self.inverted_index, self.full_text_index)
        return any(each is not None for each in kinds)


class PolicyRef(Struct, frozen=True):
    """A reference from a table or partition to a placement policy."""

    name: Name


class PartitionDefinition(Struct, frozen=True):
    """One partition, with its RANGE bounds or LIST values as SQL text."""

    id: int
    name: Name
    less_than: list[str] | None = None
    in_values: list[list[str]] | None = None
    comment: str = ""
    policy: PolicyRef | None = field(name="policy_ref_info", default=None)


class Partition(Struct, frozen=True):
    """A table's PARTITION BY definition.

    If `enable` is False, TiDB ignored the clause and the table is not partitioned.
    """

    type: int
    expr: str = ""
    columns: list[Name] | None = None
    enable: bool = False
    is_empty_columns: bool = False
    definitions: list[PartitionDefinition] | None = None
    adding_definitions: list[PartitionDefinition] | None = None
    dropping_definitions: list[PartitionDefinition] | None = None

    @property
    def is_changing(self) -> bool:
        """Return whether partitions are being added, dropped, truncated or reorganized."""
        return bool(self.adding_definitions or self.dropping_definitions)


class ForeignKey(Struct, frozen=True):
    """A foreign key; `database` is empty if an old TiDB version created it."""

    name: Name = field(name="fk_name")
    table: Name = field(name="ref_table")
    database: Name = field(name="ref_schema", default=Name(""))
    ref_cols: list[Name] | None = None
    cols: list[Name] | None = None
    on_delete: int = 0
    on_update: int = 0
    state: int = PUBLIC
    version: int = 0

    @property
    def is_enforced(self) -> bool:
        """Return whether TiDB enforces this foreign key, including its cascading actions.

        A foreign key has no effect if it was created by TiDB 6.5 or older, or while
        tidb_enable_foreign_key was off.
        """
        return self.version > 0


class Constraint(Struct, frozen=True):
    """A CHECK constraint."""

    name: Name = field(name="constraint_name")
    expr_string: str
    state: int
    enforced: bool = True


class TimeToLive(Struct, frozen=True):
    """A table's TTL settings, which define when TiDB deletes expired rows."""

    column: Name
    interval_expr: str
    interval_time_unit: int
    enable: bool = False
    job_interval: str = ""


class User(Struct, frozen=True):
    """The user named as the DEFINER of a view."""

    name: str = field(name="Username", default="")
    host: str = field(name="Hostname", default="")
    auth_name: str = field(name="AuthUsername", default="")
    auth_host: str = field(name="AuthHostname", default="")

    @property
    def account(self) -> tuple[str, str]:
        """The user and host of the account, rather than those of the login, if they are known."""
        is_known = self.auth_name and self.auth_host
        return (self.auth_name, self.auth_host) if is_known else (self.name, self.host)


class View(Struct, frozen=True):
    """The definition of a view (TiDB's ViewInfo)."""

    select: str = field(name="view_select")
    algorithm: int = field(name="view_algorithm", default=0)
    security: int = field(name="view_security", default=0)
    definer: User | None = field(name="view_definer", default=None)


class Sequence(Struct, frozen=True):
    """The definition of a sequence (TiDB's SequenceInfo)."""

    start: int = field(name="sequence_start")
    has_cache: bool = field(name="sequence_cache")
    is_cycle: bool = field(name="sequence_cycle")
    min_value: int = field(name="sequence_min_value")
    max_value: int = field(name="sequence_max_value")
    increment: int = field(name="sequence_increment")
    cache_value: int = field(name="sequence_cache_value")
    comment: str = field(name="sequence_comment", default="")


class Table(Struct, frozen=True):
    """The definition of a table, view or sequence (TiDB's TableInfo).

    `max_col_id` is the highest column ID ever used. It reveals dropped columns, whose values may
    still be in the rows. Counter fields such as `auto_inc_id` hold the next value to allocate.
    """

    id: int
    name: Name
    charset: str = ""
    collate: str = ""
    cols: list[Column] | None = None
    index_info: list[Index] | None = None
    constraint_info: list[Constraint] | None = None
    fk_info: list[ForeignKey] | None = None
    pk_is_handle: bool = False
    is_common_handle: bool = False
    common_handle_version: int = 0
    comment: str = ""
    max_col_id: int = 0
    auto_inc_id: int = 0
    auto_inc_id_extra: int = 0
    auto_id_cache: int = 0
    auto_rand_id: int = 0
    sequence_round: int | None = None
    max_shard_row_id_bits: int = 0
    shard_row_id_bits: int = field(name="ShardRowIDBits", default=0)
    auto_random_bits: int = 0
    auto_random_range_bits: int = 0
    pre_split_regions: int = 0
    partition: Partition | None = None
    compression: str = ""
    view: View | None = None
    sequence: Sequence | None = None
    temp_table_type: int = 0
    cache_table_status: int = 0
    policy: PolicyRef | None = field(name="policy_ref_info", default=None)
    tiflash_replica: object = None
    ttl: TimeToLive | None = field(name="ttl_info", default=None)

    @property
    def columns(self) -> list[Column]:
        """The columns in order, with hidden columns but without any being added or dropped."""
        complete = (each for each in self.cols or () if each.state == PUBLIC)
        return sorted(complete, key=lambda each: each.offset)

    @property
    def indexes(self) -> list[Index]:
        """The table's indexes, except those that are being added or dropped."""
        return [each for each in self.index_info or () if each.state == PUBLIC]

    @property
    def foreign_keys(self) -> list[ForeignKey]:
        """Return the foreign keys that are not in the middle of being added or dropped."""
        return [each for each in self.fk_info or () if each.state == PUBLIC]

    @property
    def constraints(self) -> list[Constraint]:
        """Return the CHECK constraints that are not in the middle of being added or dropped."""
        return [each for each in self.constraint_info or () if each.state == PUBLIC]

    @property
    def auto_increment_column(self) -> Column | None:
        """Return the AUTO_INCREMENT column, or None if the table has none."""
        return next((each for each in self.columns if each.has(AUTO_INCREMENT)), None)

    def without_columnar_indexes(self) -> Table:
        """Return the table without the indexes that only TiFlash stores."""
        kept = [each for each in self.index_info or () if not each.is_columnar]
        return replace(self, index_info=kept)

    @property
    def kind(self) -> str:
        """What this is: "table", "view" or "sequence"."""
        return "view" if self.view else "sequence" if self.sequence else "table"

    @property
    def is_clustered(self) -> bool:
        """Whether rows are keyed by their primary key instead of a hidden row ID."""
        return self.pk_is_handle or self.is_common_handle

    @property
    def partitions(self) -> list[PartitionDefinition]:
        """The table's partitions; empty if the table is not partitioned."""
        parted = self.partition is not None and self.partition.enable
        return (self.partition.definitions or []) if self.partition and parted else []

    @property
    def primary_columns(self) -> list[Column]:
        """The columns of the primary key; empty if the table has no primary key."""
        if self.pk_is_handle:
            return [each for each in self.columns if each.has(PRIMARY)]
        for index in self.indexes:
            if index.is_primary:
                return [(self.cols or [])[each.offset] for each in index.columns]
        return []


class _ForeignKeys(Struct, frozen=True):
    fk_info: list[ForeignKey] | None = None


def read_foreign_keys(table: TableInfo) -> list[ForeignKey]:
    """Decode only the foreign keys in a table's definition; raise CorruptionError if invalid."""
    try:
        found = msgspec.json.decode(table.stored, type=_ForeignKeys).fk_info
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as e:
        raise CorruptionError(
            f"table {private(table.full_name)}: the table's metadata is not a valid TableInfo ({e})"
        ) from None
    return [each for each in found or () if each.state == PUBLIC]


def read_model(document: Document, table_name: str) -> Table:
    """Convert a table's JSON definition (TiDB's TableInfo) to a typed `Table`.

    Raise CorruptionError if the definition is invalid. `table_name`, if not empty, identifies the
    table in that error.
    """
    if any(each.get(CONDITION_IN_8_5) for each in objects_in(document, "index_info")):
        indexes = [
            {CONDITION: each.get(CONDITION_IN_8_5, "")} | each
            for each in objects_in(document, "index_info")
        ]
        document = document | {"index_info": indexes}
    try:
        table = msgspec.convert(with_current_charsets(document), Table)
    except msgspec.ValidationError as e:
        table_name_prefix = f"table {private(table_name)}: " if table_name else ""
        raise CorruptionError(
            f"{table_name_prefix}the table's metadata is not a valid TableInfo ({e})"
        ) from None
    if table.sequence is not None:
        return table
    column = table.auto_increment_column
    is_unsigned = column is not None and column.has(UNSIGNED)
    return replace(
        table,
        auto_inc_id=decode_next_value(table.auto_inc_id, is_unsigned),
        auto_inc_id_extra=decode_next_value(table.auto_inc_id_extra, is_unsigned),
    )
