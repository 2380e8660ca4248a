"""Find example rows in the indexes that differ, with two more passes over only their keys."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from bkctl.errors import BkctlError
from bkctl.keys import KeyRange, KeySet
from bkctl.verify.rows.compare import Suspect, TableFindings, combined
from bkctl.verify.rows.messages import MOST_EXAMPLES, ListedRow, PartId
from bkctl.verify.rows.report import FaultExample, IndexFinding, RowFault, RowReport
from bkctl.verify.rows.scans import Scan, read_keys
from bkctl.verify.rows.sketch import Sketch

if TYPE_CHECKING:
    from bkctl.source.interface import PlannedSource

MOST_LOCATED = 50
"""The number of indexes that get examples."""
# The number of planned ranges whose summaries are in memory at once.
_PORTION = 128


class UnreadKeysError(BkctlError):
    """An error raised if keys that the first pass has read cannot be read again."""


def located(source: PlannedSource, verdicts: Sequence[TableFindings], scan: Scan) -> RowReport:
    """Merge the per-table results `verdicts` into a report, with examples of faulty rows.

    The examples come from scanning the mismatched indexes and their rows again. If those keys
    cannot be read, the report has the error instead.
    """
    suspects = [each for verdict in verdicts for each in verdict.suspects]
    try:
        found = RowReport(mismatches=tuple(_locate(source, suspects, scan)))
    except UnreadKeysError as e:
        found = RowReport(mismatches=tuple(each.finding for each in suspects), errors=(str(e),))
    return combined([found, *(each.report for each in verdicts)])


def _locate(source: PlannedSource, suspects: Sequence[Suspect], scan: Scan) -> list[IndexFinding]:
    """Scan mismatched indexes and their rows again, and return a finding for each index.

    Up to `MOST_LOCATED` findings get counts and examples of the faulty rows and entries.

    An index that no longer differs is left out: its replica has caught up since the first pass.
    """
    chosen = [each for each in suspects if each.keys is not None][:MOST_LOCATED]
    sketches = {each.part: Sketch() for each in chosen}
    keys = KeySet.of(keys for each in chosen if each.keys for keys in each.keys.ranges)
    for summary in _summaries(source, keys, scan, sketched=tuple(sketches)):
        for part, encoded in msgspec.msgpack.decode(summary, type=dict[PartId, bytes]).items():
            sketches[part].merge(encoded)
    remainders = {part: sketch.remainder() for part, sketch in sketches.items()}
    wanted = tuple((k, v.targets[:MOST_EXAMPLES]) for k, v in remainders.items() if v.targets)
    listed: dict[PartId, dict[bytes, list[ListedRow]]] = defaultdict(lambda: defaultdict(list))
    for summary in _summaries(source, keys, scan, listed=wanted) if wanted else ():
        for each in msgspec.msgpack.decode(summary, type=list[ListedRow]):
            listed[each.part][each.row_key].append(each)
    findings = []
    for suspect in suspects:
        left = remainders.get(suspect.part)
        if left is None:
            findings.append(suspect.finding)
        elif left.targets or not left.is_exact:
            by_row = listed[suspect.part]
            examples = (each for row_key in sorted(by_row) for each in _examples(by_row[row_key]))
            surplus = suspect.finding.rows - suspect.finding.entries
            # An estimate must agree with the counts, which are exact.
            entries = max((left.rows + left.entries - surplus) // 2, -surplus, 0)
            findings.append(
                replace(
                    suspect.finding,
                    unmatched_rows=left.rows if left.is_exact else entries + surplus,
                    unmatched_entries=left.entries if left.is_exact else entries,
                    is_exact=left.is_exact,
                    examples=tuple(examples),
                )
            )
    return findings


def _summaries(source: PlannedSource, keys: KeySet, scan: Scan, **task: Any) -> Iterator[bytes]:
    """Scan `keys`, several key ranges at a time, and yield each range's encoded result.

    `task` has the `RowCheckPass` fields that say what to compute. Raise UnreadKeysError if some
    keys cannot be read.
    """
    planned = (KeyRange(each.raw_start_key, each.raw_end_key) for each in source.ranges)
    starts = [each.start_key for each in planned if keys.meets(each)][_PORTION::_PORTION]
    for start, end in zip([b"", *starts], [*starts, b""], strict=True):
        if own := keys.within(KeyRange(start, end)):
            result = scan(own, **task)
            if unread := own - read_keys(source, result):
                why = result.failures[0].message if result.failures else f"keys {unread} are lost"
                raise UnreadKeysError(f"cannot read the differing indexes again: {why}")
            yield from (each.digest for each in result.contents)


def _examples(listed: Sequence[ListedRow]) -> Iterator[FaultExample]:
    """Yield the first mismatch, if any, between one row and the index entries that point to it.

    `listed` has those entries, and the row unless it is missing.
    """
    row = next((each for each in listed if not each.entry_key), None)
    entries = sorted((each for each in listed if each.entry_key), key=lambda each: each.entry_key)
    if row is None:
        yield FaultExample(RowFault.MISSING_ROW, entries[0].row_key, entries[0].entry_key)
    elif not entries:
        yield FaultExample(RowFault.MISSING_ENTRY, row.row_key)
    else:
        right = next((each for each in entries if each.fingerprint == row.fingerprint), None)
        if wrong := [each for each in entries if each is not right]:
            fault = RowFault.EXTRA_ENTRY if len(entries) > 1 else RowFault.WRONG_ENTRY
            yield FaultExample(fault, row.row_key, wrong[0].entry_key)
