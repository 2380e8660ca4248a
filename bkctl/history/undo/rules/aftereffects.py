"""Warns of problems that an undo leaves: reused table names, and rows that TTL will delete."""

from __future__ import annotations

import re
from collections.abc import Set
from datetime import UTC, datetime, timedelta

from bkctl.export.formats.value_literals import NULL, for_utc
from bkctl.history.schemas import PhysicalTable
from bkctl.history.undo.rules.live_table import LiveTables
from bkctl.tidb.rewrite.expressions import Expressions, Literals
from bkctl.tidb.schema.ddl import TIME_UNITS
from bkctl.tidb.schema.table_info import TimeToLive
from bkctl.tidb.values.decode_column import TIMESTAMP
from bkctl.user_data import private

_SECONDS = {"WEEK": 604800, "DAY": 86400, "HOUR": 3600, "MINUTE": 60, "SECOND": 1, "MICROSECOND": 0}
_MONTHS = {"YEAR": 12, "QUARTER": 3, "MONTH": 1}
_FIELDS = ("YEAR", "MONTH", "DAY", "HOUR", "MINUTE", "SECOND", "MICROSECOND")
_WESTMOST, _EASTMOST = timedelta(hours=-12), timedelta(hours=14)


def describe_successor(table: PhysicalTable, since: int, names: Set[str]) -> str:
    """Return a warning if another table now has a name that `table` had since `since`, or "".

    `names` are the names of the tables that exist at the end, in lowercase.
    """
    own = table.definitions[-1].info.full_name.lower()
    for each in table.definitions[table.definitions.index(table.at(since)) :]:
        if (name := each.info.full_name).lower() in names and name.lower() != own:
            return (
                f"the table was named {private(name)}, and another table has taken that name. If "
                f"the rows were copied, {private(name)} still has the change"
            )
    return ""


class Expiry:
    """Predicts whether a table's TTL job will delete a row that an undo restores."""

    def __init__(self, table: PhysicalTable, live: LiveTables | None) -> None:
        self._info, model = table.definitions[-1].info, table.definitions[-1].model
        self._ttl, self._live = model.ttl, live
        self._expressions = Expressions(model)
        self._now = datetime.now(UTC).replace(tzinfo=None)

    def describe(self, after: Literals | None, wanted: Literals) -> str:
        """Return a warning if the TTL job may delete a row once it is reverted, or else "".

        `after` is the row after the unwanted change, and `wanted` is the reverted row.
        """
        if (ttl := self._ttl) is None:
            return ""
        name = ttl.column.folded
        if after and all(after[each] == wanted[each] for each in self._expressions.inputs(name)):
            return ""
        if not (ttl.enable if self._live is None else self._live.has_ttl_job(self._info)):
            return ""
        is_expired = self._is_expired(ttl, wanted)
        if is_expired is False:
            return ""
        effect = (
            "may delete reverted rows again"
            if is_expired is None
            else "will delete reverted rows again, because they have expired"
        )
        return (
            f"the table's TTL job {effect}; to keep them, change the TTL or set TTL_ENABLE = 'OFF'"
        )

    def _is_expired(self, ttl: TimeToLive, row: Literals) -> bool | None:
        """Return whether a row's TTL has expired, or None if only TiDB can determine that."""
        column = self._expressions.columns[ttl.column.folded]
        literal = for_utc(row.get(column.name.folded, ""))
        if literal == NULL:
            return False
        if not literal.startswith("'"):
            return None
        if column.type.kind == TIMESTAMP:
            times = [self._now]
        elif self._live is not None:
            times = [self._live.local_time]
        else:
            times = [self._now + _WESTMOST, self._now + _EASTMOST]
        answers = {literal[1:-1] < _cutoff(ttl, now) for now in times}
        return answers.pop() if len(answers) == 1 else None


def _cutoff(ttl: TimeToLive, now: datetime) -> str:
    """Return the time before which rows have expired, as a text that sorts like a literal."""
    units = TIME_UNITS[ttl.interval_time_unit - 1].split("_")
    interval, number = (
        ttl.interval_expr.removeprefix("_utf8mb4").removeprefix("_utf8"),
        r"\d+\.?\d*",
    )
    if len(units) > 1:
        units, number = list(_FIELDS[_FIELDS.index(units[0]) : _FIELDS.index(units[1]) + 1]), r"\d+"
    # Fields that are missing from an interval such as '1:30' are the leading ones.
    parts = list(
        zip(reversed(units), map(float, reversed(re.findall(number, interval))), strict=False)
    )
    seconds = sum(count * _SECONDS.get(unit, 0) for unit, count in parts)
    months = round(sum(count * _MONTHS.get(unit, 0) for unit, count in parts))
    time = now - timedelta(seconds=min(seconds, (now - datetime.min).total_seconds() - 1))
    year, month = divmod(max(12 * time.year + time.month - 1 - months, 0), 12)
    return f"{year:04}-{month + 1:02}-{time:%d %H:%M:%S}"
