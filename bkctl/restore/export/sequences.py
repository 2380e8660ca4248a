"""The statements that create a sequence and make it continue after its last allocated value.

They use ALTER SEQUENCE … RESTART, which moves a sequence in either direction. SETVAL does not:
on a new sequence, TiDB compares the value with 0 and ignores it if it seems to be used already.
"""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.restore.export.comments import fits_in_comment, for_mariadb, for_tidb
from bkctl.tidb.model import Sequence


def sequence_statements(sequence: Sequence, name: str, create: str, last: int) -> Iterator[str]:
    """Yield the statements for TiDB and MariaDB, in comments, because MySQL has no sequences.

    `name` is quoted, `create` is the CREATE SEQUENCE statement, and `last` is the stored counter:
    the last value that TiDB has allocated.
    """
    for statement in (create, *_positioning(sequence, name, last)):
        if fits_in_comment(statement):
            yield for_tidb(statement)
            yield for_mariadb(statement)
        else:
            yield statement


def _positioning(sequence: Sequence, name: str, last: int) -> Iterator[str]:
    """Yield the statements after which NEXTVAL returns the first value that follows `last`."""
    step = sequence.increment
    sign = 1 if step > 0 else -1
    first, end = sequence.min_value, sequence.max_value
    if step < 0:
        first, end = end, first

    def use_up(origin: int) -> Iterator[str]:
        yield f"ALTER SEQUENCE {name} RESTART WITH {origin + (end - origin) // step * step}"
        yield f"DO NEXTVAL({name})"

    origin = sequence.start
    if sign * (last - origin) < 0:
        if last == origin - sign or not sequence.is_cycle:
            return  # No value has been allocated.
        # The sequence has cycled. From then on, TiDB counts the steps from the first value of the
        # range instead of from START, so the new sequence has to cycle too.
        yield from use_up(origin)
        yield f"DO NEXTVAL({name})"
        origin = first
    following = origin + ((last - origin) // step + 1) * step
    if sign * (following - end) > 0:
        yield from use_up(origin)
    else:
        yield f"ALTER SEQUENCE {name} RESTART WITH {following}"
