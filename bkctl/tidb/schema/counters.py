"""The ID counters of tables and sequences, and the form in which br's backups record them.

TiDB stores the last allocated value as a signed 64-bit integer, also for unsigned columns. A backup
records the next value in the same form. A TableInfo from `with_counters` has these fields:

    auto_inc_id          the next AUTO_INCREMENT value and row ID; of a sequence, its last value + 1
    auto_inc_id_extra    the next row ID, if AUTO_ID_CACHE=1 gives AUTO_INCREMENT its own counter
    auto_rand_id         the next incremental part of an AUTO_RANDOM value
    sequence_round       how often a CYCLE sequence has started over; br does not record this
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

ROW_ID, INCREMENT_ID, RANDOM_ID = b"TID", b"IID", b"TARID"
SEQUENCE_VALUE, SEQUENCE_ROUND = b"SID", b"SequenceCycle"
KINDS = frozenset({ROW_ID, INCREMENT_ID, RANDOM_ID, SEQUENCE_VALUE, SEQUENCE_ROUND})

MAX_SIGNED, MAX_UNSIGNED = (1 << 63) - 1, (1 << 64) - 1

_UNSIGNED, _AUTO_INCREMENT = 32, 512
_SEPARATE_VERSION = 5

Counters = Mapping[bytes, Sequence[int]]
"""The stored values of one table's counters by kind, with one value for each database that has one.

RENAME TABLE into another database leaves a copy in the old database. Which copy TiDB continues to
use depends on its version and on AUTO_ID_CACHE, so the copy that has advanced furthest is used.
"""


def with_counters(document: Mapping[str, object], counters: Counters) -> dict[str, object]:
    """Return a copy of a table's JSON definition with the next values of its ID counters filled in.

    `counters` has the values that TiDB stored for AUTO_INCREMENT, AUTO_RANDOM and other counters,
    by kind of counter.
    """
    result = {**document, "auto_inc_id": 1}
    flags = _auto_increment_flags(document)
    is_unsigned = bool(flags & _UNSIGNED)
    has_row_ids = not document.get("pk_is_handle") and not document.get("is_common_handle")
    sequence = document.get("sequence")
    if isinstance(sequence, dict):
        increment = sequence.get("sequence_increment")
        furthest = min if isinstance(increment, int) and increment < 0 else max
        last = furthest(counters.get(SEQUENCE_VALUE, ()), default=0)
        result["auto_inc_id"] = min(last + 1, MAX_SIGNED)
        if sequence.get("sequence_cycle"):
            result["sequence_round"] = max(counters.get(SEQUENCE_ROUND, ()), default=0)
    elif document.get("view") is None and (has_row_ids or flags):
        result["auto_inc_id"] = _next_value(counters.get(ROW_ID, ()), is_unsigned)
        if has_separate_counters(document):
            result["auto_inc_id_extra"] = result["auto_inc_id"]
            result["auto_inc_id"] = _next_value(counters.get(INCREMENT_ID, ()), is_unsigned)
    if document.get("auto_random_bits"):
        result["auto_rand_id"] = _next_value(counters.get(RANDOM_ID, ()), is_unsigned=False)
    return result


def stored_counters(document: Mapping[str, object]) -> dict[bytes, int]:
    """Extract a table's ID counters from its JSON definition in a backup, by kind of counter.

    The values are as TiDB stores them in its meta keys. This is the inverse of `with_counters`.
    """
    fields = {ROW_ID: "auto_inc_id", RANDOM_ID: "auto_rand_id"}
    if document.get("sequence") is not None:
        fields = {SEQUENCE_VALUE: "auto_inc_id"}
    elif has_separate_counters(document):
        fields |= {ROW_ID: "auto_inc_id_extra", INCREMENT_ID: "auto_inc_id"}
    values = {kind: document.get(name) for kind, name in fields.items()}
    return {
        kind: MAX_SIGNED if value == -MAX_SIGNED - 1 else value - 1
        for kind, value in values.items()
        # 0 means that br recorded no counter, except for a sequence.
        if isinstance(value, int) and (value or kind == SEQUENCE_VALUE)
    }


def for_br_restore(document: Mapping[str, object]) -> tuple[dict[str, object], str]:
    """Adapt a table definition so that `br restore` keeps an AUTO_INCREMENT value of 2^63 or more.

    Return the definition to write into backupmeta, and a table option that is normally empty. For a
    table with AUTO_ID_CACHE=1, the definition cannot carry such a value. The option is then
    `AUTO_INCREMENT=<value>`, which the user must apply after the restore.
    """
    # A value of 2^63 or more is stored as a negative number, which TiDB ignores in `auto_inc_id`.
    # It accepts one in `auto_inc_id_extra`, which sets the same counter unless AUTO_ID_CACHE=1.
    result, stored = dict(document), document.get("auto_inc_id")
    if not isinstance(stored, int) or stored >= 0 or document.get("sequence") is not None:
        return result, ""
    if has_separate_counters(document):
        return result, f"AUTO_INCREMENT={decode_next_value(stored, is_unsigned=True)}"
    return result | {"auto_inc_id_extra": stored}, ""


def decode_next_value(stored: int, is_unsigned: bool) -> int:
    """Return the next value of an ID counter, such as AUTO_INCREMENT, from its backupmeta field.

    The field is a signed 64-bit integer even if the counter is unsigned.
    """
    if is_unsigned:
        return stored & MAX_UNSIGNED
    # br lets an exhausted counter overflow.
    return MAX_SIGNED if stored == -MAX_SIGNED - 1 else min(stored, MAX_SIGNED)


def _next_value(stored: Sequence[int], is_unsigned: bool) -> int:
    """Return the next ID that a counter such as AUTO_INCREMENT would allocate.

    `stored` has the last allocated IDs that TiDB recorded for the counter; there can be several,
    for example after a table rename. The result is the highest one plus 1, but at most the largest
    64-bit value. An unsigned result of 2^63 or more is returned as a negative number, as TiDB
    stores it.
    """
    if not is_unsigned:
        return min(max((0, *stored)) + 1, MAX_SIGNED)
    value = min(max((each & MAX_UNSIGNED for each in stored), default=0) + 1, MAX_UNSIGNED)
    return value - (1 << 64) if value > MAX_SIGNED else value


def has_separate_counters(document: Mapping[str, object]) -> bool:
    """Return whether AUTO_ID_CACHE=1 gives AUTO_INCREMENT another counter than the row IDs."""
    version = document.get("version")
    is_recent = isinstance(version, int) and version >= _SEPARATE_VERSION
    return is_recent and document.get("auto_id_cache") == 1


def _auto_increment_flags(document: Mapping[str, object]) -> int:
    """Return the flags of the AUTO_INCREMENT column, or 0 if the table has none."""
    columns = document.get("cols")
    for column in columns if isinstance(columns, list) else ():
        field_type = column.get("type") if isinstance(column, dict) else None
        flags = field_type.get("Flag") if isinstance(field_type, dict) else None
        if isinstance(flags, int) and flags & _AUTO_INCREMENT:
            return flags
    return 0
