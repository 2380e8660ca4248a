"""Compare pieces of a chain with TiKV's checksums, and keep the verdict on each."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from itertools import islice

from bkctl.clients.checksum import Sums
from bkctl.confirm.chain import DraftChain, Piece
from bkctl.confirm.cluster import GC_PASSED, ClusterSnapshot
from bkctl.errors import BkctlError, ClusterError, CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.process import idle
from bkctl.storage.base import NotFoundError

_MOST_THREADS, _MOST_NAMES = 32, 12
_IMPORTING = "an import is changing the data at the end timestamp"


class Comparison:
    """The verdicts on the pieces that have been compared so far.

    - `confirmed`: the bytes of each piece on which TiKV agrees.
    - `different`: the chain's sums for the pieces on which it does not; None for a corrupt file.
    - `failed`: the reason for each piece that could not be compared.
    - `corruption`: the messages about corrupt files.

    `check` raises ClusterError if the comparison must end.
    """

    def __init__(
        self, chain: DraftChain, cluster: ClusterSnapshot, check: Callable[[], None]
    ) -> None:
        self._chain, self._cluster, self._check = chain, cluster, check
        self._first_chain = chain
        self._threads = min(_MOST_THREADS, 2 * len(cluster.pd.stores()) or 1)
        self._answers: dict[Piece, Sums] = {}
        self.confirmed: dict[Piece, int] = {}
        self.different: dict[Piece, Sums | None] = {}
        self.failed: dict[Piece, str] = {}
        self.corruption: list[str] = []

    def compare(self, pieces: Iterable[Piece]) -> None:
        """Compare whole pieces, on all stores at once. The chain is read only where it must be."""
        asked: deque[tuple[Piece, Future[Sums]]] = deque()

        def judge(piece: Piece, answer: Future[Sums]) -> None:
            idle.pause(0)
            with self._or_failed(piece):
                self._answers[piece] = answer.result()
                self._judge(piece, [piece])

        with self._cluster.pd.threads(self._threads, "confirm") as threads:
            for piece in (each for each in pieces if each not in self._answers):
                asked.append((piece, threads.submit(self._cluster.checksums.of, piece.keys)))
                if len(asked) > 2 * self._threads:
                    judge(*asked.popleft())
            while asked:
                judge(*asked.popleft())

    def read_back(self, piece: Piece) -> None:
        """Compare a whole piece by its files' content, even if their totals are known."""
        with self._or_failed(piece):
            if piece not in self._answers:
                self._answers[piece] = self._cluster.checksums.of(piece.keys)
            self._judge(piece, [])

    def read_slice(self, piece: Piece, block: int, is_enough: Callable[[], bool]) -> None:
        """Compare a piece from one of its blocks on, until enough has been read."""
        with self._or_failed(piece):
            self._check()
            try:
                keys, ours = self._chain.from_block(piece.keys, block), Sums()
                for sums, end in self._chain.read(keys):
                    self._check()
                    ours += sums
                    if is_enough():
                        keys = keys.within(KeyRange(b"", end))
                        break
            except (CorruptionError, NotFoundError):
                self.read_back(piece)
                return
            if ours == self._cluster.checksums.of(keys):
                self.confirmed.setdefault(piece, min(piece.weight, ours.size))
            else:
                self.read_back(piece)

    def compare_again(self, chain: DraftChain, keys: KeySet) -> None:
        """Compare the pieces anew whose `keys` have other files in `chain`."""
        self._chain = chain
        for piece in [e for e in (*self.confirmed, *self.different) if e.keys & keys]:
            self.confirmed.pop(piece, None)
            if piece in self._answers:
                with self._or_failed(piece):
                    # Totals that were right the first time have hidden a fault of the files.
                    has_lied = piece in self.different and piece.totals == self._answers[piece]
                    self._judge(piece, [] if has_lied else list(chain.pieces(piece.keys)))

    def require_valid(self) -> None:
        """Withdraw the differences and raise ClusterError, if GC is known to be a possible cause.

        An application other than TiDB can ignore the service safe point.
        """
        has_passed = False
        with suppress(ClusterError):
            has_passed = self._cluster.has_gc_passed()
        if has_passed:
            self.different.clear()
            raise ClusterError(GC_PASSED)

    def lacks_keys(self, piece: Piece) -> bool:
        """Return whether TiKV has more keys in a piece that differs, as it has after an import."""
        ours = self.different[piece]
        return ours is not None and ours.kvs < self._answers[piece].kvs

    def excuse_imports(self, *, assumes_import: bool) -> None:
        """Count the pieces as not compared that differ because the past has changed."""
        for piece in list(self.different):
            with self._or_failed(piece):
                if assumes_import and self.lacks_keys(piece):
                    self._excuse(piece)
                elif (theirs := self._cluster.checksums.of(piece.keys)) == self.different[piece]:
                    del self.different[piece]
                    self.confirmed[piece] = piece.weight
                elif theirs != self._answers[piece] and self.different[piece] is not None:
                    self._excuse(piece)

    def describe(self, pieces: Iterable[Piece]) -> str:
        """Name the tables that have data in the pieces, those of users first, or else the keys."""
        keys = KeySet.of(each for piece in pieces for each in piece.keys.ranges)
        names: list[str] = []
        with suppress(BkctlError):
            tables = sorted(
                self._cluster.tables_with(keys), key=lambda e: e[0].startswith("mysql.")
            )
            names += islice((name for name, own in tables if self._has_data(own)), _MOST_NAMES + 1)
        more = " and other tables" if len(names) > _MOST_NAMES else ""
        return ", ".join(names[:_MOST_NAMES]) + more or f"the keys {keys}"

    def _has_data(self, keys: KeySet) -> bool:
        try:
            if any(any(self._first_chain.read(KeySet((each,)))) for each in keys.ranges):
                return True
            return self._cluster.checksums.of(keys).kvs > 0
        except BkctlError:
            return True

    def _excuse(self, piece: Piece) -> None:
        del self.different[piece]
        self.failed[piece] = _IMPORTING

    def _judge(self, piece: Piece, parts: list[Piece]) -> None:
        """Compare TiKV's answer with the totals of a piece's `parts`, or else with its files."""
        totals = [each.totals for each in parts if each.totals is not None]
        ours = sum(totals, Sums()) if parts and len(totals) == len(parts) else None
        if ours is None or (ours != self._answers[piece] and not all(e.is_exact for e in parts)):
            ours = self._read(piece.keys)
        for verdicts in (self.confirmed, self.different, self.failed):
            verdicts.pop(piece, None)
        if ours == self._answers[piece]:
            self.confirmed[piece] = piece.weight
        else:
            self.different[piece] = ours

    def _read(self, keys: KeySet) -> Sums | None:
        self._check()
        total = Sums()
        try:
            for sums, _ in self._chain.read(keys):
                self._check()
                total += sums
        except CorruptionError as e:
            self.corruption.append(str(e))
            return None
        return total

    @contextmanager
    def _or_failed(self, piece: Piece) -> Iterator[None]:
        """Note an error of the block as the reason why a piece without a verdict has none."""
        try:
            yield
        except BkctlError as e:
            if piece not in self.confirmed and piece not in self.different:
                self.failed[piece] = str(e)
