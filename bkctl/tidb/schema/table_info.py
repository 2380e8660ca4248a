"""TiDB's TableInfo, as far as statements and stored rows depend on it; all else is passed over.

Source: TiDB's meta/model package, which gives these names to the fields of its JSON.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.tidb.schema.counters import decode_next_value
from bkctl.tidb.schema.meta_reader import Document

PUBLIC = 5
"""The state of what is complete: columns, indexes and constraints may be on their way."""

NOT_NULL, PRIMARY, UNSIGNED, ZEROFILL = 1, 2, 32, 64
AUTO_INCREMENT, NO_DEFAULT, ON_UPDATE_NOW = 512, 4096, 8192


class Name(Struct, frozen=True):
    """A name as it was written; TiDB takes letters of either case for the same."""

    text: str = field(name="O")

    @property
    def folded(self) -> str:
        """What names are compared by."""
        return self.text.lower()


class Bits(bytes):
    """What a BIT column has: no text, though some of it looks like one."""


class FieldType(Struct, frozen=True):
    """A column's type; `length` and `decimals` may be -1, the type's own."""

    kind: int = field(name="Tp")
    flags: int = field(name="Flag")
    length: int = field(name="Flen")
    decimals: int = field(name="Decimal")
    charset: str = field(name="Charset", default="")
    collation: str = field(name="Collate", default="")
    elements: list[str] | None = field(name="Elems", default=None)


class Column(Struct, frozen=True):
    """A column; `origin_default` is what rows have in it that are older than the column.

    `hidden` ones are the expressions of indexes.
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

    def has(self, flag: int) -> bool:
        """Whether its type has one of the flags."""
        return bool(self.type.flags & flag)

    @property
    def is_virtual(self) -> bool:
        """Whether it is computed when it is read, and in no row."""
        return bool(self.generated_expr_string) and not self.generated_stored


class IndexColumn(Struct, frozen=True):
    """A column of an index: the one at `offset` of the table; `length` -1 is all of it."""

    name: Name
    offset: int
    length: int = -1


class Index(Struct, frozen=True):
    """An index; with one of the last three, it is one that only TiFlash has."""

    id: int
    name: Name = field(name="idx_name")
    columns: list[IndexColumn] = field(name="idx_cols")
    state: int
    comment: str = ""
    is_unique: bool = False
    is_primary: bool = False
    is_invisible: bool = False
    is_global: bool = False
    global_index_version: int = 0
    condition_expr_string: str = ""
    vector_index: object = None
    inverted_index: object = None
    full_text_index: object = None

    @property
    def is_columnar(self) -> bool:
        """Whether TiKV has nothing of it."""
        kinds = (self.vector_index, self.inverted_index, self.full_text_index)
        return any(each is not None for each in kinds)


class PolicyRef(Struct, frozen=True):
    """A placement policy that is referred to."""

    name: Name


class PartitionDefinition(Struct, frozen=True):
    """A partition, with the bounds or values of its rows as they are written in SQL."""

    id: int
    name: Name
    less_than: list[str] | None = None
    in_values: list[list[str]] | None = None
    comment: str = ""
    policy: PolicyRef | None = field(name="policy_ref_info", default=None)


class Partition(Struct, frozen=True):
    """How a table is parted; `enable` False is that it is not, though it was created so."""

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
    """A foreign key; `ref_schema` is empty where it was created by an old TiDB."""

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
        """Return whether TiDB checks the key and cascades along it.

        Keys of version 0 have no effect. They were created by TiDB 6.5 or older, or while
        tidb_enable_foreign_key was off.
        """
        return self.version > 0


class Constraint(Struct, frozen=True):
    """A condition that rows must meet."""

    name: Name = field(name="constraint_name")
    expr_string: str
    state: int
    enforced: bool = True


class TimeToLive(Struct, frozen=True):
    """After which time rows are removed."""

    column: Name
    interval_expr: str
    interval_time_unit: int
    enable: bool = False
    job_interval: str = ""


class User(Struct, frozen=True):
    """Who defined a view."""

    name: str = field(name="Username", default="")
    host: str = field(name="Hostname", default="")
    auth_name: str = field(name="AuthUsername", default="")
    auth_host: str = field(name="AuthHostname", default="")


class View(Struct, frozen=True):
    """What makes a table a view."""

    select: str = field(name="view_select")
    algorithm: int = field(name="view_algorithm", default=0)
    security: int = field(name="view_security", default=0)
    definer: User | None = field(name="view_definer", default=None)


class Sequence(Struct, frozen=True):
    """What makes a table a sequence."""

    start: int = field(name="sequence_start")
    has_cache: bool = field(name="sequence_cache")
    is_cycle: bool = field(name="sequence_cycle")
    min_value: int = field(name="sequence_min_value")
    max_value: int = field(name="sequence_max_value")
    increment: int = field(name="sequence_increment")
    cache_value: int = field(name="sequence_cache_value")
    comment: str = field(name="sequence_comment", default="")


class Table(Struct, frozen=True):
    """A table, view or sequence.

    `max_col_id` tells of columns that were dropped; rows may still have them.
    The counters are next values, as `bkctl.tidb.schema.counters` describes them.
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
        """The complete ones, in their order, hidden ones among them."""
        complete = (each for each in self.cols or () if each.state == PUBLIC)
        return sorted(complete, key=lambda each: each.offset)

    @property
    def indexes(self) -> list[Index]:
        """The complete ones."""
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
    def is_clustered(self) -> bool:
        """Whether rows are kept by their primary key, and have no hidden row ids."""
        return self.pk_is_handle or self.is_common_handle

    @property
    def partitions(self) -> list[PartitionDefinition]:
        """Those that have the rows; none where the table itself has them."""
        parted = self.partition is not None and self.partition.enable
        return (self.partition.definitions or []) if self.partition and parted else []

    @property
    def primary_columns(self) -> list[Column]:
        """The columns of the primary key; none without one."""
        if self.pk_is_handle:
            return [each for each in self.columns if each.has(PRIMARY)]
        for index in self.indexes:
            if index.is_primary:
                return [(self.cols or [])[each.offset] for each in index.columns]
        return []


def read_model(document: Document, shown: str) -> Table:
    """Read a TableInfo; `shown`, if not empty, names the table in the CorruptionError."""
    try:
        table = msgspec.convert(document, Table)
    except msgspec.ValidationError as e:
        subject = f"table {shown}: " if shown else ""
        raise CorruptionError(f"{subject}its metadata is not a valid TableInfo ({e})") from None
    if table.sequence is not None:
        return table
    column = table.auto_increment_column
    is_unsigned = column is not None and column.has(UNSIGNED)
    return replace(
        table,
        auto_inc_id=decode_next_value(table.auto_inc_id, is_unsigned),
        auto_inc_id_extra=decode_next_value(table.auto_inc_id_extra, is_unsigned),
    )
