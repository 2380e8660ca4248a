"""The part of a report that says how the backup compared with TiKV."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import asdict

from bkctl.codec.text.json_struct import Count, Sentence
from bkctl.keys import KeyRange
from bkctl.repository.backup_dir.report_fields import Number

_Share = Annotated[float, Meta(ge=0, le=1)]


class Confirmation(Struct, frozen=True):
    """The result of comparing a backup and its base backups with TiKV.

    - `share`: the part of the chain's data that TiKV has confirmed, from 0 to 1.
    - `changes_share`: the same for an incremental backup's changes; None if it is not recorded.
      A delete that the backup lacks, and that GC has removed from TiKV, does not lower it.
    - `added_deletes`: the number of deletes that bkctl has added for keys that GC has removed,
      and that TiKV has confirmed by looking those keys up.
    - `not_compared`, `reason`: the part of the chain's data that was due but could not be compared,
      and why. It does not overlap `share`.
    - `difference`: describes the wrong data that the backup has, or is empty.
    - `is_undecided`: whether that data only may be wrong.
    - `repaired`: the number of key ranges that a second scan has corrected.
    - `ends_chain`: whether the fault that was corrected may remain in keys that were not compared.
    - `doubts_bases`: whether no import explains a difference, which the base backups may have too.
    - `sampled_pairs`: the number of pairs that were compared one by one.
    - `sample_failure`: why the sample or another part has failed, or "". It is no failure that the
      rotation reaches its time limit. Up to 0.24.0, it concerned only the sample.
    - `has_backlog`: whether changes of this backup or of its bases are still to be compared, for
      the reason in `sample_failure`. It is None up to 0.24.0.
    - `backlog`: key ranges that cover those changes (`bkctl.confirm.backlog`); empty for all keys.
    - `turns`: where the next backup continues among the unchanged and the changed pieces
      (`bkctl.confirm.rotation`).
    - `bytes_read`: the bytes that the comparison has read from the repository.
    """

    share: _Share = 0.0
    not_compared: _Share = 0.0
    reason: Sentence = ""
    difference: Sentence = ""
    repaired: Count = 0
    ends_chain: bool = False
    doubts_bases: bool = False
    sampled_pairs: Count = 0
    sample_failure: Sentence = ""
    turns: tuple[Count, Count] = (0, 0)
    bytes_read: Count = 0
    seconds: Number = 0.0
    is_undecided: bool = False
    changes_share: _Share | None = None
    has_backlog: bool | None = None
    backlog: tuple[KeyRange, ...] = ()
    added_deletes: Count = 0

    def to_json_dict(self) -> dict[str, object]:
        """Return the `confirmation` object of report.json, whose `postponed` is always empty."""
        backlog = [each.to_json_dict() for each in self.backlog]
        return asdict(self) | {"postponed": [], "turns": list(self.turns), "backlog": backlog}


def describe_unconfirmed(backup: str, reason: str) -> str:
    """Return the warning for a backup whose confirmation has failed."""
    return (
        f"backup {backup} was not fully compared with TiKV: {reason}. The next backup continues "
        "the comparison; with --confirm all, it checks the whole chain without a time limit"
    )
