"""Describe the keys that a damaged backup has lost, with the TiDB tables that they belong to."""

from __future__ import annotations

import contextlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct

from bkctl.errors import DamagedBackupError
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet, UncoveredKeys
from bkctl.tidb.tablecodec import table_prefix

SKIP_DAMAGED_ADVICE = "add --skip-damaged to save the data that can still be read"
"""The remedy for a backup with a corrupt or missing SST file."""

_MAX_NAMES = 10


@contextlib.contextmanager
def advising_skip_damaged(*, is_set: bool) -> Iterator[None]:
    """Name `--skip-damaged` in errors about corrupt backup files, unless the option `is_set`."""
    try:
        yield
    except DamagedBackupError as e:
        if is_set:
            raise
        raise DamagedBackupError(f"{e}; {SKIP_DAMAGED_ADVICE}") from e


class Loss(Struct, frozen=True):
    """A range of raw user keys that cannot be read from a backup, and the reason."""

    keys: KeyRange
    reason: str


def losses_within(ranges: Iterable[UncoveredKeys], keys: KeySet) -> list[Loss]:
    """Return the parts of `ranges` that are among `keys`, each with its reason."""
    return [Loss(part, each.reason) for each in ranges for part in keys.within(each.keys).ranges]


class TablesByKey:
    """Finds the TiDB tables that have keys in a key range."""

    def __init__(self, names: Mapping[int, str]) -> None:
        """Index `names`, the name of each table or partition by its ID."""
        ids = sorted(each for each in names if each > 0)
        self._names = [names[each] for each in ids]
        self._starts = [table_prefix(each) for each in ids]
        self._ends = [table_prefix(each + 1) for each in ids]

    def of(self, keys: KeyRange) -> list[str]:
        """Return the names of the tables and partitions that overlap `keys`."""
        first = bisect_right(self._ends, keys.start_key)
        last = bisect_left(self._starts, keys.end_key) if keys.end_key else len(self._starts)
        return list(dict.fromkeys(self._names[first:last]))

    def describe(self, loss: Loss, what: str = "keys") -> str:
        """Return a line with the tables, `what`, the bounds and the reason of a loss."""
        start, end = loss.keys.start_key.hex().upper(), loss.keys.end_key.hex().upper()
        names = self.of(loss.keys)
        shown = ", ".join(names[:_MAX_NAMES])
        if len(names) > _MAX_NAMES:
            shown += f" and {len(names) - _MAX_NAMES:,} more"
        prefix = f"{'table' if len(names) == 1 else 'tables'} {shown}: " if names else ""
        return f"{prefix}{what} [{start}, {end}): {loss.reason}"
