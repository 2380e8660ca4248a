"""The statements that create a sequence and make it continue after its last allocated value.

They use ALTER SEQUENCE … RESTART, which moves a sequence in either direction. SETVAL does not:
on a new sequence, TiDB compares the value with 0 and ignores it if it seems to be used already.
"""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.export.formats.sql_comments import fits_in_comment, for_mariadb, for_tidb
from bkctl.tidb.schema.sequences import last_value
from bkctl.tidb.schema.table_info import Table


def sequence_statements(table: Table, name: str, create: str) -> Iterator[str]:
    """Yield the SQL that creates a sequence and makes it continue after its last allocated value.

    The statements are in comments that only TiDB and MariaDB run, because MySQL has no sequences.
    `name` must be quoted already, and `create` is the CREATE SEQUENCE statement.
    """
    for statement in (create, *_positioning(table, name)):
        if fits_in_comment(statement):
            yield for_tidb(statement)
            yield for_mariadb(statement)
        else:
            yield statement


def _positioning(table: Table, name: str) -> Iterator[str]:
    """Yield the SQL that makes a re-created sequence continue where the original stopped.

    The SQL restarts the sequence only at values that the sequence itself could generate, because
    MariaDB uses a RESTART WITH value exactly as given, and rejects one that is out of range.
    """
    assert table.sequence is not None
    sequence, last = table.sequence, last_value(table)
    step = sequence.increment
    sign = 1 if step > 0 else -1
    first, end = sequence.min_value, sequence.max_value
    if step < 0:
        first, end = end, first

    def use_up(origin: int) -> Iterator[str]:
        yield f"ALTER SEQUENCE {name} RESTART WITH {origin + (end - origin) // step * step}"
        yield f"DO NEXTVAL({name})"

    origin = sequence.start
    is_before_start = sign * (last - origin) < 0
    if table.sequence_round is not None:
        has_cycled = table.sequence_round > 0
    else:  # A backup of br does not record the round, so it is inferred from the last value.
        is_off_step = (last - origin) % step != 0 and (last - first) % step == 0
        has_cycled = last != origin - sign and (is_before_start or is_off_step)
    if sequence.is_cycle and has_cycled:
        # After a cycle, TiDB counts the steps from the first value of the range instead of from
        # START, so the new sequence has to cycle too.
        yield from use_up(origin)
        yield f"DO NEXTVAL({name})"
        origin = first
    elif last == origin - sign:
        return  # No value has been allocated.
    following = origin + ((last - origin) // step + 1) * step
    if sign * (following - end) > 0:
        yield from use_up(origin)
    else:
        yield f"ALTER SEQUENCE {name} RESTART WITH {following}"
