"""Have TiKV confirm a backup before it is published.

1. select    all keys of a full backup, or a rotating share of the chain
2. compare   them with the leaders' checksums; after a difference, all other keys too
3. scan      the keys that differ again, in full and from new snapshots
4. ask       TiKV again about those that still differ, because an import changes the past

No error ends the backup. The keys that it affects are reported as not compared.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.checksum import Pacing
from bkctl.clients.etcd import is_importing
from bkctl.clients.pd import PdClient
from bkctl.confirm.chain import Draft, DraftChain, Piece
from bkctl.confirm.cluster import ClusterSnapshot
from bkctl.confirm.comparison import Comparison
from bkctl.confirm.rotation import Rotation, turn_of
from bkctl.errors import BkctlError, ClusterError
from bkctl.keys import KeyRange, KeySet
from bkctl.process.events import Routine
from bkctl.process.shortage import describe_failure
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.report_confirmation import Confirmation
from bkctl.repository.read.base_chain import BaseChain
from bkctl.storage.base import Storage
from bkctl.storage.metrics import Metrics, MetricsStorage
from bkctl.tidb.table_filter import TableFilter

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

# The unchanged data needs no download, and is all compared between two weekly full backups.
_UNCHANGED_SHARE = 1 / 6
_DOWNLOAD_SHARE, _LEAST_BYTES = 0.03, 256 << 10
# The download is spread over at least this many pieces, if they are large.
_SLICES = 8
# A store rests this many times as long as it has worked, for the sake of the applications' latency.
_REST = 3.0
_LEAST_SECONDS, _MOST_SECONDS, _SLOWEST_RATE = 300, 2 * 3600, 5 << 20
_PLANNING_SECONDS = 900
_MOST_RANGES = 64
_DIFFERS = "it differs from TiKV's checksums"


class ConfirmRequest(Struct, frozen=True, kw_only=True):
    """What to compare, and the means to do so.

    - `window`, `tables`: the keys that the user asked to back up.
    - `share`: the part of the chain that an incremental backup compares, or None for the default.
    - `is_archive`: whether the data files are in a storage class that cannot be read.
    - `was_importing`: whether an import was running between the end timestamp and the snapshots.
    - `check_gc`: raises ClusterError unless GC is kept from the end timestamp.
    - `scan_again`: saves keys in full from new snapshots. It returns the new draft and the keys
      that it has replaced, or None if it cannot.
    - `note_corruption`: receives the message about a corrupt file.
    """

    storage: Storage
    base: BaseChain | None
    cipher: Cipher | None
    window: KeyRange
    tables: TableFilter | None
    share: float | None
    api_version: int
    read_limit: int | None
    resolves_locks: bool
    is_archive: bool
    was_importing: bool
    connect: Callable[[], PdClient]
    check_gc: Callable[[], None]
    scan_again: Callable[[KeySet], tuple[Draft, KeySet] | None]
    note_corruption: Callable[[str], None]
    is_cancelled: Callable[[], bool]
    notify: Callable[[str], None]


def confirm(draft: Draft, request: ConfirmRequest) -> Confirmation:
    """Compare a backup and its base backups with TiKV's checksums, and return the result."""
    run, started_at = _Run(draft, request), time.monotonic()
    try:
        with request.connect() as pd, pd.ending_if(request.is_cancelled):
            found = run.compare(pd)
    except BkctlError as e:
        found = run.cut_short(str(e))
    except (OSError, MemoryError) as e:
        found = run.cut_short(describe_failure(e))
    return replace(
        found, bytes_read=run.bytes_read, seconds=round(time.monotonic() - started_at, 3)
    )


def not_compared(base: BaseChain | None, reason: str) -> Confirmation:
    """Return the result of a night that compared nothing, and so leaves its keys to the next."""
    due = Confirmation(postponed=(KeyRange(b"", b""),))
    if base is not None:
        due = base.confirmation or Confirmation()
    return Confirmation(not_compared=1.0, reason=reason, postponed=due.postponed, turns=due.turns)


class _Run:
    def __init__(self, draft: Draft, request: ConfirmRequest) -> None:
        self._draft, self._request, self._metrics = draft, request, Metrics()
        self._storage = MetricsStorage(request.storage, self._metrics)
        self._seed = turn_of(str(draft.report.end_ts).encode())
        self._last_moment = time.monotonic() + _MOST_SECONDS
        self._deadline = min(self._last_moment, time.monotonic() + _PLANNING_SECONDS)
        self._lost_hold = ""
        self._found: Comparison | None = None

    @property
    def bytes_read(self) -> int:
        return sum(each.bytes_received for each in self._metrics.snapshot())

    def cut_short(self, reason: str) -> Confirmation:
        """Return the result after an error, which must not hide a difference that was seen."""
        difference = _DIFFERS if self._found and self._found.different else ""
        return replace(not_compared(self._request.base, reason), difference=difference)

    def compare(self, pd: PdClient) -> Confirmation:
        request, report = self._request, self._draft.report
        cluster = ClusterSnapshot(
            pd,
            report,
            request.api_version,
            Pacing(_REST, request.read_limit),
            resolves_locks=request.resolves_locks,
            check=self._check,
        )
        keys = cluster.comparable(request.tables).within(request.window)
        keys -= KeySet.of(each.keys for each in report.uncovered)
        if not keys:
            return Confirmation(share=1.0)
        chain = self._chain_of(self._draft)
        pieces = []
        for piece in chain.pieces(keys):
            self._check()
            pieces.append(piece)
        found = self._found = Comparison(chain, cluster, self._check)
        lagging = _lagging_keys(report)
        for piece in (each for each in pieces if each.keys & lagging):
            found.failed[piece] = (
                "the stores that were read may lack writes up to the end timestamp"
            )
        current = [each for each in pieces if each not in found.failed]
        result = Confirmation(turns=self._compare_share(current, found))
        if found.different:
            result = self._examine(current, found, cluster, result)
        total = sum(each.weight for each in pieces)
        return replace(
            result,
            share=math.floor(1e4 * sum(found.confirmed.values()) / total) / 1e4,
            not_compared=math.ceil(1e4 * sum(each.weight for each in found.failed) / total) / 1e4,
            reason=next(iter(found.failed.values()), ""),
            postponed=_few_ranges(found.failed),
        )

    def _compare_share(self, pieces: list[Piece], found: Comparison) -> tuple[int, int]:
        """Compare this night's pieces, and return the turns after which the next night starts."""
        base, share = self._request.base, self._request.share
        before = base.confirmation if base else None
        turns = before.turns if before else (self._seed, self._seed)
        postponed = KeySet.of(before.postponed if before else ())
        unchanged = Rotation((e for e in pieces if not base or e.totals), turns[0], postponed)
        # Some files of a full backup are read too, because its totals may not describe them.
        changed = Rotation((e for e in pieces if not (base and e.totals)), turns[1], postponed)
        if base is None:
            due = unchanged.pieces
        elif share is None:
            due = list(unchanged.take(_UNCHANGED_SHARE, least=_LEAST_BYTES, catches_up=True))
        else:
            due = [*unchanged.take(share), *changed.take(share)]
        self._allow_time(due)
        found.compare(due)
        if (base is None or share is None) and not self._request.is_archive:
            self._allow_time(changed.pieces, _DOWNLOAD_SHARE)
            full_size = base.full_size if base else self._draft.report.size
            self._read_sample(changed, found, max(_LEAST_BYTES, _DOWNLOAD_SHARE * full_size))
        return unchanged.turn, changed.turn

    def _read_sample(self, rotation: Rotation, found: Comparison, budget: float) -> None:
        """Compare the next pieces, or slices of large ones, until `budget` bytes are downloaded."""
        most, left = max(_LEAST_BYTES, budget / _SLICES), budget
        for piece in rotation.pieces:
            before, expected = self.bytes_read, min(most, piece.size)
            if left < expected / 2 or left <= 0:
                return
            rotation.note(piece)
            if piece in found.failed or piece in found.different:
                continue
            if piece.size <= most:
                found.read_back(piece)
            else:
                found.read_slice(piece, self._seed, self._has_read(before + most))
            left -= expected if piece in found.failed else self.bytes_read - before

    def _has_read(self, size: float) -> Callable[[], bool]:
        return lambda: self.bytes_read >= size

    def _examine(
        self, pieces: list[Piece], found: Comparison, cluster: ClusterSnapshot, result: Confirmation
    ) -> Confirmation:
        """Try to remove the differences, and return `result` with what became of them."""
        request, has_import = self._request, self._request.was_importing
        found.require_valid()
        with suppress(ClusterError):
            has_import = has_import or is_importing(cluster.pd)
        is_fault = not (has_import and all(map(found.lacks_keys, found.different)))
        if is_fault:  # One in a sample is probably in other keys too.
            self._allow_time(pieces)
            found.compare(pieces)
        for message in found.corruption[:1]:
            request.note_corruption(message)
        suspects = list(found.different)
        second = request.scan_again(KeySet.of(e.keys.span for e in suspects))
        self._last_moment = math.inf  # Otherwise, a difference that is gone would be reported.
        self._allow_time(suspects, 2)
        if second is not None:
            found.compare_again(self._chain_of(second[0]), second[1])
        found.excuse_imports(assumes_import=has_import and second is None)
        found.require_valid()
        if second is not None and (repaired := [e for e in suspects if e in found.confirmed]):
            ends_chain = is_fault and bool(found.failed)
            result = replace(result, repaired=len(repaired), ends_chain=ends_chain)
            message = (
                f"the backup differed from TiKV's checksums in {found.describe(repaired)}, and a "
                "second scan has corrected it"
            )
            request.notify(
                f"{message}. Unless an import was running, earlier backups may be wrong there; "
                "run bkctl doctor on the cluster, and report a bug in bkctl if it finds nothing"
                if is_fault
                else Routine(f"{message}; an import was running")
            )
        if not found.different:
            return result
        where = found.describe(found.different)
        if request.cipher is None:
            return replace(result, difference=f"{_DIFFERS} in {where}")
        request.notify(f"the backup differs in {where}, which its unencrypted report does not name")
        return replace(result, difference=_DIFFERS)

    def _chain_of(self, draft: Draft) -> DraftChain:
        return DraftChain(self._storage, draft, self._request.base, self._request.cipher)

    def _allow_time(self, pieces: Iterable[Piece], factor: float = 1) -> None:
        """Set the time limit for a step that reads `pieces`, `factor` times over."""
        rate = min(_SLOWEST_RATE, self._request.read_limit or _SLOWEST_RATE)
        seconds = _LEAST_SECONDS + factor * sum(each.weight for each in pieces) / rate
        self._deadline = min(self._last_moment, time.monotonic() + min(seconds, _MOST_SECONDS))

    def _check(self) -> None:
        if self._request.is_cancelled():
            raise ClusterError("the command was interrupted")
        if time.monotonic() > self._deadline:
            raise ClusterError("the comparison has reached its time limit")
        if self._lost_hold:  # Asking an absent PD again would take as long for each piece.
            raise ClusterError(self._lost_hold)
        try:
            self._request.check_gc()
        except ClusterError as e:
            self._lost_hold = str(e)
            raise


def _lagging_keys(report: Report) -> KeySet:
    """Return the keys for which the backup does not claim every write up to its end."""
    covered = (each for each in report.covered or () if each.through is not None)
    return KeySet.of(each.keys for each in covered if (each.through or 0) < report.end_ts)


def _few_ranges(pieces: Iterable[Piece]) -> tuple[KeyRange, ...]:
    """Return a limited number of ranges that contain the pieces."""
    ranges = KeySet.of(each.keys.span for each in pieces).ranges
    step = len(ranges) // _MOST_RANGES + 1
    return tuple(KeySet(ranges[at : at + step]).span for at in range(0, len(ranges), step))
