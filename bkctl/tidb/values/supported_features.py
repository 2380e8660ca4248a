"""Decides whether bkctl understands a table's metadata well enough to export or restore the table.

A newer TiDB can add a field or a version that changes what the stored rows mean. Such a table is
refused by name. TiDB writes most fields for every table, so an unknown field counts only if it is
set. The fields are those of TiDB's meta/model package.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, UsageError
from bkctl.tidb.schema.ddl import create_statement
from bkctl.tidb.schema.meta_reader import Document, TableInfo
from bkctl.tidb.schema.old_charsets import too_long_for_utf8mb4
from bkctl.tidb.schema.table_info import Index, IndexColumn, Table, read_model
from bkctl.tidb.values.encode_default import stored_default, with_read_time
from bkctl.user_data import private

_HIDDEN_PREFIX = "_v$_"
_UPGRADE_ADVICE = "use a newer bkctl, or restore the entire backup into an empty cluster"


class UnsupportedTableError(UsageError):
    """An error raised for a table that bkctl cannot export or restore.

    The message gives the reason, but does not name the table.
    """


class _Layout(Struct, frozen=True):
    """Lists the JSON fields that bkctl knows in one kind of TiDB definition, such as a column's.

    A field that is not listed indicates a feature of a newer TiDB.

    Fields:
    - `fields`: the names of the known JSON fields.
    - `limits`: the highest known value of each JSON field that holds a version or an enum.
    - `children`: the `_Layout` of the objects nested in a JSON field, by field name.
    """

    fields: str
    limits: Mapping[str, int] = {}
    children: Mapping[str, _Layout] = {}


_COLUMN = _Layout(
    """id name offset origin_default origin_default_bit default default_bit default_is_expr
    generated_expr_string generated_stored dependences state comment hidden change_state_info
    changing_type""",
    {"version": 2},
    {"type": _Layout("Tp Flag Flen Decimal Charset Collate Elems ElemsIsBinaryLit Array")},
)
_INDEX = _Layout(
    """id idx_name tbl_name state backfill_state comment index_type is_unique is_primary
    is_invisible is_global mv_index vector_index inverted_index full_text_index
    condition_expr_string partial_condition_expr_string affect_column region_split_policy""",
    {"global_index_version": 1},
    {"idx_cols": _Layout("name offset length using_changing_type")},
)
_PARTITION = _Layout(
    """type expr columns enable is_empty_columns adding_definitions dropping_definitions
    new_partition_ids NewPartitionIDs original_partition_ids_order states num ddl_action ddl_state
    new_table_id ddl_type ddl_expr ddl_columns ddl_update_indexes ddl_changed_index""",
    children={"definitions": _Layout("id name less_than in_values policy_ref_info comment")},
)
_TABLE = _Layout(
    """id name charset collate state pk_is_handle is_common_handle comment auto_inc_id
    auto_inc_id_extra auto_id_cache auto_rand_id max_col_id max_idx_id max_fk_id max_cst_id
    update_timestamp old_schema_id ShardRowIDBits max_shard_row_id_bits auto_random_bits
    auto_random_range_bits pre_split_regions compression Lock tiflash_replica cache_table_status
    policy_ref_info stats_options exchange_partition_info revision affinity sequence_round
    table_split_policy""",
    {"version": 5, "common_handle_version": 1, "temp_table_type": 1, "mode": 2},
    {
        "cols": _COLUMN,
        "index_info": _INDEX,
        "partition": _PARTITION,
        "constraint_info": _Layout(
            "id constraint_name tbl_name constraint_cols enforced in_column expr_string state"
        ),
        "fk_info": _Layout(
            "id fk_name ref_schema ref_table ref_cols cols state",
            {"version": 1, "on_delete": 5, "on_update": 5},
        ),
        "ttl_info": _Layout("column interval_expr interval_time_unit enable job_interval"),
        "view": _Layout(
            "view_algorithm view_definer view_security view_select view_checkoption view_cols"
        ),
        "sequence": _Layout(
            """sequence_start sequence_cache sequence_cycle sequence_min_value sequence_max_value
            sequence_increment sequence_cache_value sequence_comment"""
        ),
    },
)


def unknown_features(document: Mapping[str, object]) -> list[str]:
    """Name the fields and versions in a table's JSON definition that bkctl does not know."""
    return list(dict.fromkeys(_find_unknown(document, _TABLE, "")))


def read_known_model(document: Document) -> Table:
    """Parse a table's JSON definition, and check that bkctl knows every feature that it uses.

    Raise UnsupportedTableError if the definition is invalid or has an unknown feature.
    """
    if unknown_fields := unknown_features(document):
        raise UnsupportedTableError(
            f"the table's metadata has {', '.join(unknown_fields)}, "
            f"which this version of bkctl does not know; {_UPGRADE_ADVICE}"
        )
    try:
        table = read_model(document, "")
    except CorruptionError as e:
        raise UnsupportedTableError(f"{e}; {_UPGRADE_ADVICE}") from None
    if problem := _find_inconsistency(table):
        raise UnsupportedTableError(
            f"the table's metadata is inconsistent: {problem}; {_UPGRADE_ADVICE}"
        )
    if broken := _find_broken_indexes(table):
        return replace(table, index_info=[each for each in table.indexes if each not in broken])
    return table


def read_supported_model(info: TableInfo, read_document: Callable[[TableInfo], Document]) -> Table:
    """Parse the definition of a table to export or restore, and check that bkctl can re-create it.

    Raise UnsupportedTableError if bkctl cannot write its CREATE statement, or the default values of
    rows that are older than a column.
    """
    try:
        if info.problem:
            raise CorruptionError(info.problem)
        document = read_document(info)
    except CorruptionError as e:
        raise UnsupportedTableError(
            f"the table's metadata cannot be read: {e}; {_UPGRADE_ADVICE}"
        ) from None
    table = read_known_model(document)
    try:
        create_statement(table.without_columnar_indexes(), "")
    except UsageError as e:
        raise UnsupportedTableError(f"{e}; {_UPGRADE_ADVICE}") from None
    try:
        for column in with_read_time(table, 0).columns:
            if not column.is_virtual:
                stored_default(column)
    except UsageError as e:
        raise UnsupportedTableError(f"{e}; {_UPGRADE_ADVICE}") from None
    return table


def describe_omissions(document: Document) -> Iterator[str]:
    """Yield a note for each feature of a table that is lost when bkctl re-creates the table."""
    for index in _find_broken_indexes(read_model(document, "")):
        shown = private(ascii(index.name.text))
        yield f"index {shown} is left out: it refers to a column that no longer exists"
    for name in too_long_for_utf8mb4(document):
        yield (
            f"column {private(ascii(name))} is created as utf8, because it or its index is too "
            "long for utf8mb4. Its values are kept, but it rejects new four-byte characters"
        )
    if _is_set(document.get("affinity")):
        yield "the AFFINITY option is not set on the re-created table"
    if _is_set(document.get("table_split_policy")):
        yield "the table's Region split policy is not set on the re-created table"
    indexes = document.get("index_info")
    if isinstance(indexes, list) and any(each.get("region_split_policy") for each in indexes):
        yield "the Region split policies of the indexes are not set on the re-created table"


def _find_unknown(document: Mapping[str, object], layout: _Layout, path: str) -> Iterator[str]:
    known = _names_in(layout.fields)
    for name, value in document.items():
        if name in layout.children:
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, dict):
                    yield from _find_unknown(child, layout.children[name], f"{path}{name}.")
        elif name in layout.limits:
            if not isinstance(value, int) or not 0 <= value <= layout.limits[name]:
                yield f"{path}{name} {value!a:.40}"
        elif name not in known and _is_set(value):
            yield f"the field {path + name!a}"


@cache
def _names_in(fields: str) -> frozenset[str]:
    return frozenset(fields.split())


def _is_set(value: object) -> bool:
    """Return whether a JSON field is set, that is, not null, false, zero or empty.

    An object counts as set only if one of its fields is set.
    """
    if isinstance(value, dict):
        return any(map(_is_set, value.values()))
    return bool(value)


def _find_broken_indexes(table: Table) -> list[Index]:
    """Return the indexes that refer to a column that the table no longer has.

    TiDB 8.5 can leave such an index behind: ALTER TABLE ... REMOVE PARTITIONING drops the hidden
    column on which a global expression index is built, but keeps the index.
    """
    columns = table.cols or []

    def exists(part: IndexColumn) -> bool:
        if not 0 <= part.offset < len(columns):
            return False
        found, name = columns[part.offset], part.name.folded
        return found.hidden or found.name.folded == name or not name.startswith(_HIDDEN_PREFIX)

    return [index for index in table.indexes if not all(map(exists, index.columns))]


def _find_inconsistency(table: Table) -> str:
    """Describe a contradiction in a table's definition that prevents decoding its rows.

    Return an empty string if the definition is consistent.
    """
    if any(index.is_primary for index in _find_broken_indexes(table)):
        return "the primary key refers to a column that does not exist"
    needs_key = table.is_clustered or table.auto_random_bits
    if needs_key and table.view is None and table.sequence is None and not table.primary_columns:
        return "the clustered primary key has no columns"
    if table.sequence is not None and not table.sequence.increment:
        return "the sequence has the increment 0"
    return ""
