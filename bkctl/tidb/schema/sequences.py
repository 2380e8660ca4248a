"""The statements that make a new sequence continue where the sequence in a backup stopped.

SETVAL cannot do this in TiDB. It compares its argument with the server's cache, which is 0 for a
new sequence, and returns NULL for a positive value of a descending sequence or a negative value of
an ascending one. ALTER SEQUENCE ... RESTART WITH sets the stored counter in every case.
"""

from __future__ import annotations

from bkctl.tidb.schema.counters import MAX_SIGNED
from bkctl.tidb.schema.table_info import Sequence, Table


def last_value(table: Table) -> int:
    """Return the last value that an SQL sequence allocated.

    For a sequence that was never used, return the value that precedes its start.
    """
    assert table.sequence is not None
    sequence = table.sequence
    # br lets a counter at the largest value overflow; no sequence can reach the smallest one.
    is_overflow = table.auto_inc_id == -MAX_SIGNED - 1
    last = MAX_SIGNED if is_overflow else table.auto_inc_id - 1
    if sequence.increment > 0:
        return min(max(last, sequence.min_value - 1), sequence.max_value)
    return max(min(last, sequence.max_value + 1), sequence.min_value)


def restart_statements(table: Table, name: str) -> list[str]:
    """Return the SQL that makes a sequence re-created in TiDB continue where the original stopped.

    `name` is the quoted name of the new sequence.
    """
    assert table.sequence is not None
    sequence, last = table.sequence, last_value(table)
    step = 1 if sequence.increment > 0 else -1
    statements = []
    if _counts_from_bound(table, sequence):
        end = sequence.max_value if step > 0 else sequence.min_value
        statements += [f"ALTER SEQUENCE {name} RESTART WITH {end + step}", f"DO NEXTVAL({name})"]
    if statements or last + step != sequence.start:
        statements.append(f"ALTER SEQUENCE {name} RESTART WITH {last + step}")
    return statements


def is_unused_copy(table: Table, found: Table) -> bool:
    """Return whether the sequence `found`, re-created from `table`, has never issued a value.

    That is so if its counter has a value set by CREATE SEQUENCE or by one of the
    `restart_statements`.
    """
    assert table.sequence is not None
    sequence, last = table.sequence, last_value(found)
    step = 1 if sequence.increment > 0 else -1
    wraps = _counts_from_bound(table, sequence)
    if (found.sequence_round or 0) > wraps:
        return False
    bound, end = (sequence.min_value, sequence.max_value)[::step]
    if wraps and found.sequence_round:
        cached = sequence.cache_value if sequence.has_cache else 1
        return last == last_value(table) or abs(last - bound) < cached * abs(sequence.increment)
    return last in (sequence.start - step, end if wraps else last_value(table))


def _counts_from_bound(table: Table, sequence: Sequence) -> bool:
    """Return whether a CYCLE sequence has wrapped around to values that its START would never give.

    For example, START 2 INCREMENT 2 MINVALUE 1 gives even numbers at first, and odd numbers after
    it wraps around. To continue with the right values, a re-created sequence must be wrapped around
    too.
    """
    bound = sequence.min_value if sequence.increment > 0 else sequence.max_value
    if not sequence.is_cycle or (sequence.start - bound) % sequence.increment == 0:
        return False
    if table.sequence_round is not None:
        return table.sequence_round > 0
    # br does not record the round, but the last value shows where counting started.
    last = last_value(table)
    is_unused = last + (1 if sequence.increment > 0 else -1) == sequence.start
    return not is_unused and (last - bound) % sequence.increment == 0
