"""Compare short runs of a chain with TiKV pair by pair, and validate a few new files.

A sample finds the faults that repeat, also those that cancel in a checksum and those that leave the
recorded totals right. Its power depends on the number of places, so its cost need not grow with the
data: 200 places miss a fault in 5% of the rows once in 28,000 backups. A long chain gets fewer
places. Once the budget of requests or bytes is spent, only a kind without a finished run gets
a few more attempts.

A brief sample follows equal totals of all changes. It only has to show that the files hold what
their totals say, and its budget depends on the size of the new files.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from operator import lt
from typing import Any

from msgspec import Struct

from bkctl.confirm.chain import DraftChain, Layers, Pairs, Piece
from bkctl.confirm.cluster import ClusterSnapshot
from bkctl.confirm.places import FEW_PLACES, PLACES, FilePlaces, Places
from bkctl.confirm.reader import ChainReader
from bkctl.errors import BkctlError, CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.storage.base import NotFoundError

# A run ends after this many bytes of pairs, or after this many requests for empty ranges.
_RUN_BYTES, _RUN_REQUESTS = 32 << 10, 8
# The rows of a purge are still in the older backups, so a run also ends after this many batches
# that are mostly deleted.
_RUN_PURGED = 2
# A file that is opened takes two or three requests. The validations may exceed the runs' bytes.
_MOST_OPENED, _MOST_BYTES, _MORE_BYTES = 1600, 180 << 20, 90 << 20
_MAX_BRIEF_BYTES = 2 << 20
# All changes can be in the piece whose turn comes last, so the other runs leave them this share.
_FOR_CHANGES = 0.25
_LATE_ATTEMPTS = 3
# A failure can take many seconds, as in a Region that PD lacks, and one piece can have all places.
_MOST_FAILED_RUNS = 2
_FILES, _FILE_BYTES = 4, 128 << 20
# Each thread can exceed the budget by one run.
_THREADS, _BRIEF_THREADS = 8, 2


class Unequal(Struct, frozen=True):
    """A fault in the run that starts at the key `start`.

    `lacks_keys` means that TiKV has a key that the chain lacks, as it has after an import.
    `corruption` is the message about a corrupt file.
    """

    start: bytes
    lacks_keys: bool = False
    corruption: str = ""


class _Run(Struct):
    """The `keys` that a run has not reached yet, and what it has compared."""

    keys: KeySet
    is_short: bool
    most_purged: float
    pairs: int = 0
    size: int = 0
    requests: int = 0

    @property
    def is_over(self) -> bool:
        is_long = self.size >= _RUN_BYTES or self.requests >= _RUN_REQUESTS
        return not self.keys or (self.is_short and is_long)


class _Turns(Struct):
    """The budget of each kind of place, and the kinds of the places so far.

    A place is `late` if it was tried after its budget was spent.
    """

    budgets: dict[bool, Sequence[float]]
    done: list[bool] = []
    skipped: list[bool] = []
    late: list[bool] = []


class Sample:
    """The verdicts of the comparisons of pairs so far.

    - `unequal`: the first fault in each piece that has one.
    - `pairs`, `sizes`: the number of pairs on which TiKV agrees, and their bytes by piece.
    - `failure`: why less than half of the places of some kind could be compared, or "".

    `check` raises ClusterError if the comparison must end, and `wait` waits for another thread or
    for the `reader`. `spent` returns how many files the chain has opened so far, and how many bytes
    it has read.
    """

    def __init__(
        self,
        chain: DraftChain,
        cluster: ClusterSnapshot,
        check: Callable[[], None],
        wait: Callable[[Future[Any]], None],
        spent: Callable[[], tuple[int, int]] = lambda: (0, 0),
        reader: ChainReader | None = None,
    ) -> None:
        self._reader = reader or ChainReader(check)
        self._spent, self._budget = spent, (_MOST_OPENED, _MOST_BYTES)
        self._chain, self._cluster, self._check, self._wait = chain, cluster, check, wait
        self.unequal: dict[Piece, Unequal] = {}
        self.sizes: Counter[Piece] = Counter()
        self.failure, self._error = "", ""
        self._pairs: Counter[Piece] = Counter()
        self._valid: set[str] = set()
        self._threads = _THREADS

    @property
    def pairs(self) -> int:
        return sum(self._pairs.values())

    def compare(
        self,
        keys: KeySet,
        pieces: Sequence[Piece],
        rng: random.Random,
        *,
        is_incremental: bool,
        is_brief: bool = False,
        seeks_gaps: bool = True,
    ) -> None:
        """Compare runs at random places in the `pieces` of `keys`, and validate a few new files.

        A sample that `seeks_gaps` also starts runs at Regions, whose data the files may lack.
        """
        places, most_bytes = Places(self._chain, pieces, rng), _MOST_BYTES
        if is_brief:
            self._threads = _BRIEF_THREADS
            new_bytes = sum(each.size for each in self._chain.new_files(keys))
            most_bytes = min(most_bytes, _MAX_BRIEF_BYTES + new_bytes // 2)
        self._budget = self._spent()[0] + _MOST_OPENED, self._spent()[1] + most_bytes
        count = places.affordable(min(PLACES, FEW_PLACES) if is_brief else PLACES)
        changed = places.among_changes(keys, count // 2) if is_incremental else []
        count = count // 2 if changed else count
        anywhere = places.in_files(count)
        # Each place is a key, and whether it is among the changes.
        regions = self._regions(keys, pieces[0]) if seeks_gaps else ()
        found = [(key, False) for key in places.at_starts(regions, count)]
        wanted = Counter({False: len(found)})
        tasks = []
        for is_changed, files in enumerate((anywhere, changed)):
            wanted[bool(is_changed)] += sum(len(each.fractions) for each in files)
            tasks += [partial(self._find, places, e, bool(is_changed), found) for e in files]
        self._run_all(tasks, rng)
        by_piece: dict[Piece, list[tuple[bytes, bool]]] = defaultdict(list)
        for key, is_change in sorted(found):
            piece = places.piece_from(key)
            by_piece[piece].append((max(key, piece.keys.span.start_key), is_change))
        share, now = _FOR_CHANGES if changed else 0, self._spent()
        lower = [most - share * (most - used) for most, used in zip(self._budget, now, strict=True)]
        turns = _Turns({False: lower, True: self._budget})
        self._run_all([partial(self._runs, places, *each, turns) for each in by_piece.items()], rng)
        drawn = self._files_to_validate(keys, rng)
        for file, read in [(each, self._reader.validate(self._chain, each)) for each in drawn]:
            with self._noting(places.piece_from(file.start_key), file.start_key):
                self._await_valid(file, read)
        wanted.subtract(turns.skipped)
        if any(2 * turns.done.count(kind) < total for kind, total in wanted.items()):
            self.failure = self._error

    def _regions(self, keys: KeySet, first: Piece) -> Iterator[KeyRange]:
        """Yield the Regions of `keys` up to a failure, which must not void other verdicts."""
        with self._noting(first, b""):
            yield from filter(keys.meets, self._cluster.regions(keys.span))

    def examine(self, piece: Piece) -> bool:
        """Validate a piece's new files and compare all its pairs; return whether it could."""
        with self._noting(piece, b""):
            for file in self._chain.new_files(piece.keys):
                if file.name not in self._valid:
                    self._await_valid(file, self._reader.validate(self._chain, file))
            self._pairs[piece] = self.sizes[piece] = 0
            self._run(piece, b"", self._chain.layers(piece.keys), is_short=False)
            return True
        return piece in self.unequal

    def compare_again(self, chain: DraftChain, *, examines: bool) -> None:
        """Look for the known faults in a `chain` with other files, or `examine` their pieces.

        A fault stays unless it is seen to be gone.
        """
        self._chain = chain
        for piece, fault in list(self.unequal.items()):
            del self.unequal[piece]
            has_verdict = examines and self.examine(piece)
            if not examines:
                with self._noting(piece, fault.start):
                    self._run(piece, fault.start, chain.layers(piece.keys), is_short=True)
                    has_verdict = True
            if not has_verdict:
                self.unequal.setdefault(piece, fault)

    def _run_all(self, tasks: list[partial[None]], rng: random.Random) -> None:
        rng.shuffle(tasks)  # The time limit must not cut off one kind, or one part of the keys.
        with self._cluster.pd.threads(self._threads, "sample") as threads:
            for each in [threads.submit(task) for task in tasks]:
                self._wait(each)
                each.result()

    def _find(
        self, places: Places, wanted: FilePlaces, is_changed: bool, found: list[tuple[bytes, bool]]
    ) -> None:
        with self._noting(places.piece_from(start := wanted.file.start_key), start):
            self._check()
            keys = self._chain.keys_in(wanted.backup, wanted.file, wanted.fractions)
            found += [(key, is_changed) for key in keys]

    def _runs(
        self, places: Places, piece: Piece, starts: Iterable[tuple[bytes, bool]], turns: _Turns
    ) -> None:
        """Compare the runs of one piece in key order, and note the kind of each finished place."""
        left, failures = piece.keys, 0
        for start, is_changed in starts:
            if failures >= _MOST_FAILED_RUNS:
                return
            is_new = left and start >= left.ranges[0].start_key
            if piece not in self.unequal and is_new:
                if not all(map(lt, self._spent(), turns.budgets[is_changed])):
                    if is_changed in turns.done or turns.late.count(is_changed) >= _LATE_ATTEMPTS:
                        turns.skipped.append(is_changed)
                        continue
                    turns.late.append(is_changed)
                is_compared = False
                with self._noting(piece, start):
                    self._check()
                    left = self._run(
                        piece, start, places.layers(piece), is_short=True, most_purged=_RUN_PURGED
                    )
                    is_compared = True
                if not (is_compared or piece in self.unequal):
                    failures += 1
                    continue
            turns.done.append(is_changed)

    def _run(
        self,
        piece: Piece,
        start: bytes,
        layers: Layers,
        *,
        is_short: bool,
        most_purged: float = math.inf,
    ) -> KeySet:
        """Compare a piece from the key `start` on, and return the keys after the run."""
        run = _Run(
            piece.keys.within(KeyRange(start, b"")) & self._cluster.scannable, is_short, most_purged
        )
        for end, pairs in self._expected(run, layers):
            if (lacks_keys := self._differs(run, end, pairs)) is not None:
                self.unequal.setdefault(piece, Unequal(start, lacks_keys))
            if lacks_keys is not None or run.is_over:
                break
        self._pairs[piece] += run.pairs
        self.sizes[piece] += run.size
        return run.keys

    def _expected(self, run: _Run, layers: Layers) -> Iterator[tuple[bytes, Pairs]]:
        """Yield the chain's next pairs, each time with the key before which it has no others.

        Each request to TiKV is followed by a pause, so small batches are joined, unless TiKV would
        have to skip many deleted keys for them.
        """
        purged = 0
        for keys in run.keys.ranges:
            held: Pairs = []
            size = 0
            for pairs, end, deleted in self._chain.pairs(keys, layers):
                is_purged = deleted > len(pairs)
                purged += is_purged
                for pair in pairs:
                    held.append(pair)
                    size += len(pair[0]) + len(pair[1])
                    if run.is_short and run.size + size >= _RUN_BYTES:
                        yield pair[0] + b"\0", held
                        return
                if purged >= run.most_purged:
                    yield end, held
                    return
                if size >= _RUN_BYTES or (is_purged and pairs):
                    yield end, held
                    held, size = [], 0
            yield keys.end_key, held

    def _differs(self, run: _Run, end: bytes, pairs: Pairs) -> bool | None:
        """Compare the run's keys before `end`. Return None, or whether the chain lacks a key.

        A scan's limit counts pairs, so only the chain's own pairs keep the answer small.
        """
        while not run.is_over and (start := run.keys.ranges[0].start_key) < end:
            theirs, reached = self._cluster.scan(KeyRange(start, end), len(pairs) + 1)
            count = bisect_left(pairs, (reached,))
            if theirs != (ours := pairs[:count]):
                at = next((n for n, e in enumerate(ours) if [e] != theirs[n : n + 1]), count)
                return at < len(theirs) and (at == count or theirs[at][0] < ours[at][0])
            pairs, run.keys = pairs[count:], run.keys.within(KeyRange(reached, b""))
            run.pairs, run.requests = run.pairs + count, run.requests + (not count)
            run.size += sum(len(key) + len(value) for key, value in ours)
        return None

    def _files_to_validate(self, keys: KeySet, rng: random.Random) -> Iterator[BackupFile]:
        """Yield a few new files, each drawn by its size, until they have enough bytes."""
        files = list(self._chain.new_files(keys))
        left = min(_FILE_BYTES, self._budget[1] + _MORE_BYTES - self._spent()[1])
        drawn = rng.choices(files, [each.size + 1 for each in files], k=_FILES) if files else []
        for file in dict.fromkeys(drawn):
            if file is drawn[0] or file.size <= left:
                left -= file.size
                yield file

    def _await_valid(self, file: BackupFile, validation: Future[Any]) -> None:
        self._wait(validation)
        validation.result()
        self._valid.add(file.name)

    @contextmanager
    def _noting(self, piece: Piece, start: bytes) -> Iterator[None]:
        """Note a corrupt file that the block meets as a fault, and any other error as a reason."""
        try:
            yield
        except (CorruptionError, NotFoundError) as e:
            self.unequal[piece] = Unequal(start, corruption=str(e))
        except BkctlError as e:
            self._error = self._error or str(e)
