"""Collect the keys whose changes cannot be read, for `--allow-gaps` and `--skip-damaged`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from bkctl.errors import BkctlError
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.repository.read.lost_keys import Loss, TablesByKey
from bkctl.user_data import private
from bkctl.verdict.decision import Verdict, way_out
from bkctl.verdict.kinds import Flag, Kind
from bkctl.verdict.notice import Notice

if TYPE_CHECKING:
    from bkctl.pitr.log.damage import LogSalvage
    from bkctl.tidb.schema.meta_reader import TableInfo


class Omissions:
    """The keys for which a history may lack changes, or have wrong old values.

    A source finds them while it is read. `log` has the damage that reads of a log have skipped, and
    `tables` are those by which the keys are named.
    """

    def __init__(self, verdict: Verdict | None = None) -> None:
        self._verdict = verdict or Verdict()
        self._losses: dict[Loss, None] = {}
        self.skips_damaged = self._verdict.allows(Flag.SKIP_DAMAGED)
        self.log: LogSalvage | None = None
        self.tables: Sequence[TableInfo] = ()

    def add(self, losses: Iterable[Loss]) -> None:
        """Record keys that a salvage has given up."""
        self._losses |= dict.fromkeys(losses)

    def skip(self, keys: KeySet, error: BkctlError, option: Flag, reason: str = "") -> None:
        """Record `keys` if the user has passed `option`, and otherwise raise their `error`."""
        if not self._verdict.allows(option):
            raise error.advising(way_out(option))
        self.add(Loss(each, reason or str(error)) for each in keys.ranges)

    def tell(self, notices: Iterable[Notice]) -> None:
        """Bring `notices` about the source to the verdict."""
        self._verdict.admit(notices)

    @property
    def losses(self) -> list[Loss]:
        """The key ranges that have been found so far, in order."""
        of_log = self.log.uncertain(ALL_KEYS) if self.log else ()
        found = *self._losses, *(Loss(each.keys, each.reason) for each in of_log)
        return sorted(found, key=lambda each: each.keys.start_key)

    @property
    def keys(self) -> KeySet:
        """The keys of `losses`."""
        return KeySet.of(each.keys for each in self.losses)

    def notices(self) -> list[Notice]:
        """Return a notice for each key range, which names its tables and rows."""
        losses = self.losses
        names = self._names() if losses else TablesByKey({})
        return [
            Notice(Kind.CHANGES_UNREADABLE, {"keys": names.describe(each)}, KeySet((each.keys,)))
            for each in losses
        ]

    def admit(self) -> None:
        """Bring each key range to the verdict, which lists it and makes the exit code 8."""
        self._verdict.admit(self.notices())

    def fields(self) -> dict[str, object]:
        """Return the JSON field `lost`, unless it is empty."""
        if not (losses := self.losses):
            return {}
        document = self._names().document
        return {"lost": [document(e.keys) | {"reason": private(e.reason)} for e in losses]}

    def _names(self) -> TablesByKey:
        names = {id: name for each in self.tables for id, name in each.physical_names.items()}
        return TablesByKey(names, self.tables)
