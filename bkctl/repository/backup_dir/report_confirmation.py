"""The part of a report that says how the backup compared with TiKV's checksums."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import asdict

from bkctl.codec.json_struct import Count
from bkctl.keys import KeyRange
from bkctl.repository.backup_dir.report_fields import Number

_Share = Annotated[float, Meta(ge=0, le=1)]


class Confirmation(Struct, frozen=True):
    """The result of comparing a backup and its base backups with TiKV's checksums.

    - `share`: the part of the chain's data that TiKV has confirmed, from 0 to 1.
    - `not_compared`, `reason`: the part that was due but could not be compared, and why.
    - `difference`: describes the wrong data that the backup has, or is empty.
    - `repaired`: the number of key ranges that a second scan has corrected.
    - `ends_chain`: whether the fault that was corrected may remain in keys that were not compared.
    - `postponed`, `turns`: the keys with which the next backup starts, and where it then continues
      among the unchanged and the changed pieces (`bkctl.confirm.rotation`).
    - `bytes_read`: the bytes that the comparison has read from the repository.
    """

    share: _Share = 0.0
    not_compared: _Share = 0.0
    reason: str = ""
    difference: str = ""
    repaired: Count = 0
    ends_chain: bool = False
    postponed: tuple[KeyRange, ...] = ()
    turns: tuple[Count, Count] = (0, 0)
    bytes_read: Count = 0
    seconds: Number = 0.0

    def to_json_dict(self) -> dict[str, object]:
        """Return the `confirmation` object of report.json."""
        postponed = [each.to_json_dict() for each in self.postponed]
        return asdict(self) | {"postponed": postponed, "turns": list(self.turns)}
