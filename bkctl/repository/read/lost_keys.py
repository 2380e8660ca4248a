"""Describe the keys that a damaged backup has lost, with the TiDB tables that they belong to."""

from __future__ import annotations

import contextlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import astuple

from bkctl.errors import DamagedBackupError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.tidb.tablecodec import table_prefix
from bkctl.user_data import private
from bkctl.verdict.decision import way_out
from bkctl.verdict.kinds import Flag

if TYPE_CHECKING:
    from bkctl.tidb.ranges.row_ranges import RowFinder, RowRange
    from bkctl.tidb.schema.meta_reader import TableInfo
    from bkctl.tidb.schema.table_names import TableNames

_MAX_NAMES = 10


@contextlib.contextmanager
def advising_skip_damaged(*, is_set: bool = False) -> Iterator[None]:
    """Advise `--skip-damaged` for a corrupt backup in the `with` block, unless it `is_set`."""
    try:
        yield
    except DamagedBackupError as e:
        if not is_set and not e.advice:
            e.advising(way_out(Flag.SKIP_DAMAGED))
        raise


class Loss(Struct, frozen=True):
    """A range of raw user keys that cannot be read from a backup, and the reason."""

    keys: KeyRange
    reason: str


def losses_within(ranges: Iterable[UncoveredKeys | Loss], keys: KeySet) -> list[Loss]:
    """Return the parts of `ranges` that are among `keys`, each with its reason."""
    return [Loss(part, each.reason) for each in ranges for part in keys.within(each.keys).ranges]


class TablesByKey:
    """Maps a key range to the TiDB tables and the ranges of rows that it contains."""

    def __init__(self, names: Mapping[int, str], definitions: Iterable[TableInfo] = ()) -> None:
        """Index `names`, the name of each table or partition by its ID.

        Rows are found only in the tables that are among `definitions`.
        """
        self._definitions = definitions
        ids = sorted(each for each in names if each > 0)
        self._names = [names[each] for each in ids]
        self._starts = [table_prefix(each) for each in ids]
        self._ends = [table_prefix(each + 1) for each in ids]

    @classmethod
    def named(cls, names: TableNames | None) -> TablesByKey:
        """Create a lookup by key range for the TiDB tables in `names`."""
        return cls({}) if names is None else cls(names.tables, names.definitions)

    @cached_property
    def _finder(self) -> RowFinder:
        from bkctl.tidb.ranges.row_ranges import RowFinder  # It loads NumPy.

        return RowFinder(self._definitions)

    def rows(self, keys: KeyRange) -> list[RowRange]:
        """Return the rows and index entries in `keys`, each with its SQL condition."""
        return self._finder.rows(keys.start_key, keys.end_key) if self._names else []

    def document(self, keys: KeyRange) -> dict[str, object]:
        """Return a JSON object with the bounds, the tables and the rows of a key range."""
        return {
            "start_key": keys.start_key.hex().upper(),
            "end_key": keys.end_key.hex().upper(),
            "tables": self.of(keys),
            "row_ranges": [each.to_json_dict() for each in self.rows(keys)],
        }

    def of(self, keys: KeyRange) -> list[str]:
        """Return the names of the tables and partitions that overlap `keys`."""
        first = bisect_right(self._ends, keys.start_key)
        last = bisect_left(self._starts, keys.end_key) if keys.end_key else len(self._starts)
        return list(dict.fromkeys(self._names[first:last]))

    def describe_keys(self, loss: Loss, what: str = "keys") -> str:
        """Describe a lost key range in one line, as in `table db.t: keys [7480, 7481): reason`.

        `what` replaces the word "keys".
        """
        start, end = (private(key.hex().upper()) for key in astuple(loss.keys))
        names = self.of(loss.keys)
        shown = ", ".join(map(private, names[:_MAX_NAMES]))
        if len(names) > _MAX_NAMES:
            shown += f" and {len(names) - _MAX_NAMES:,} more"
        prefix = f"{'table' if len(names) == 1 else 'tables'} {shown}: " if names else ""
        return f"{prefix}{what} [{start}, {end}): {private(loss.reason)}"

    def describe(self, loss: Loss, what: str = "keys") -> str:
        """Describe a lost key range: its tables, bounds and reason, and then the affected rows."""
        rows = self.rows(loss.keys)
        held = "".join(f"; {private(each)}" for each in rows[:_MAX_NAMES])
        if len(rows) > _MAX_NAMES:
            held += f"; and {len(rows) - _MAX_NAMES:,} more"
        return self.describe_keys(loss, what) + held
