"""Compare pieces of a chain with TiKV's checksums, and keep the verdict on each."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from itertools import islice

from bkctl.clients.checksum import OutOfTimeError, Sums
from bkctl.confirm.chain import DraftChain, Piece
from bkctl.confirm.cluster import ClusterSnapshot
from bkctl.confirm.early import EarlyAnswers
from bkctl.confirm.queues import StoreQueues
from bkctl.confirm.reader import ChainReader
from bkctl.errors import BkctlError, CorruptionError
from bkctl.keys import NO_KEYS, KeySet
from bkctl.user_data import private

_MOST_NAMES = 12
# So many pieces fail in a row only if no store answers.
_MOST_FAILURES = 200
# The other stores get no further ahead of a slow one than this number of its pieces.
_MOST_WAITING = 10_000
_IMPORTING = "an import is changing the data at the end timestamp"


class Comparison:
    """The verdicts on the pieces that have been compared so far.

    - `confirmed`: the pieces on which TiKV agrees.
    - `different`: the chain's sums for the pieces on which it does not; None for a corrupt file.
    - `reason`: why the first piece without a verdict has none.
    - `failure`: the first such reason other than the time limit.
    - `corruption`: the messages about corrupt files.

    `check` raises ClusterError if the comparison must end, and `wait` waits for other threads and
    for the `reader`.
    """

    def __init__(
        self,
        chain: DraftChain,
        cluster: ClusterSnapshot,
        early: EarlyAnswers,
        check: Callable[[], None],
        wait: Callable[..., None],
        reader: ChainReader | None = None,
    ) -> None:
        self._chain, self._cluster, self._check, self._wait = chain, cluster, check, wait
        self._first_chain, self._early = chain, early
        self._reader = reader or ChainReader(check)
        self._answers: dict[Piece, Sums] = {}
        # The chain's sums that are being read, each with its piece and TiKV's answer.
        self._reading: dict[Future[Sums], tuple[Piece, Sums]] = {}
        self.confirmed: set[Piece] = set()
        self.confirmed_weight = 0
        self.different: dict[Piece, Sums | None] = {}
        self.reason = self.failure = ""
        self.corruption: list[str] = []

    def has_verdict(self, piece: Piece) -> bool:
        """Return whether a piece is known to be equal or to differ."""
        return piece in self.confirmed or piece in self.different

    def accept_early(self, piece: Piece) -> None:
        """Confirm a piece if TiKV has agreed with its totals during the scan."""
        start = piece.keys.ranges[0].start_key
        if piece.totals is not None and self._early.get(start) == (piece.keys, piece.totals):
            self._answers[piece] = piece.totals
            self._confirm(piece)
            del self._early[start]

    def forget(self, piece: Piece) -> None:
        """Drop the verdict on a piece and TiKV's answers, so that `compare` asks again."""
        self._withdraw(piece)
        self._answers.pop(piece, None)
        self._early.pop(piece.keys.ranges[0].start_key, None)

    def compare(self, pieces: Iterable[Piece]) -> Piece | None:
        """Compare pieces, on each store at its own pace. The chain is read only where it must be.

        Return the last that got a verdict before the first for which no time was left, so that a
        rotation that continues there skips nothing of a slow store.
        """
        due = [each for each in pieces if each not in self._answers]
        tried = bytearray(len(due))
        for number in self._try(due):
            tried[number] = True
        reached = due[: (tried + b"\0").index(0)]
        return next(filter(self.has_verdict, reversed(reached)), None)

    def _try(self, due: list[Piece]) -> Iterator[int]:
        """Compare pieces until the comparison must end; yield the index of each that had a turn."""
        queues: StoreQueues[int] = StoreQueues()
        running: dict[Future[Sums], tuple[int, int]] = {}
        answered: dict[Piece, int] = {}
        queued, failures, count, reading = 0, 0, self._cluster.threads, self._reading
        with self._cluster.pd.threads(count, "confirm") as threads:
            while running or reading or queues or queued < len(due):
                has_room = len(running) < count and failures < _MOST_FAILURES
                if has_room and self._reader.has_room and self._may_ask():
                    if task := queues.take():
                        running[threads.submit(self._ask, due[task[1]])] = task
                    # A failing store always has room, and must not keep the others' pieces out.
                    if queued < len(due) and len(queues) < _MOST_WAITING:
                        store = self._cluster.checksums.store_of(due[queued].keys)
                        queues.add(store, queued, queued)
                        queued += 1
                    elif not task:
                        self._wait(*running, *reading)
                elif running or reading:
                    self._wait(*running, *reading)
                else:
                    return
                for answer in [each for each in running if each.done()]:
                    store, number = running.pop(answer)
                    with self._noting_failure():
                        self._start_judging(due[number], answer.result(), [due[number]])
                        answered[due[number]] = number
                    queues.finish(store, is_answered=due[number] in answered)
                    if due[number] not in answered:
                        failures += not queues.has_healthy_work
                        if self._may_ask():
                            yield number
                for piece in self._judge_finished():
                    number, is_judged = answered.pop(piece), self.has_verdict(piece)
                    failures = 0 if is_judged else failures + 1
                    if is_judged or self._may_ask():
                        yield number

    def compare_again(self, chain: DraftChain, keys: KeySet) -> None:
        """Compare again the pieces whose `keys` have other files in `chain`."""
        self._chain = chain
        due = [e for e in (*self.confirmed, *self.different) if keys.meets(e.keys.span)]
        while due or self._reading:
            if due and self._reader.has_room:
                if (piece := due.pop()) in self.confirmed:
                    self._withdraw(piece)
                with self._noting_failure():
                    self._start_judging(piece, self._answers[piece], list(chain.pieces(piece.keys)))
            else:
                self._wait(*self._reading)
            self._judge_finished()

    def lacks_keys(self, piece: Piece) -> bool:
        """Return whether TiKV has more keys in a piece that differs, as it has after an import."""
        ours = self.different[piece]
        return ours is not None and ours.kvs < self._answers[piece].kvs

    def excuse_imports(self, *, assumes_import: bool) -> None:
        """Count the pieces as not compared that differ because the past has changed."""
        for piece, ours in list(self.different.items()):
            with self._noting_failure():
                if assumes_import and self.lacks_keys(piece):
                    self.excuse(piece)
                elif (theirs := self._cluster.checksums.of(piece.keys)) == ours:
                    self._confirm(piece)
                elif theirs != self._answers[piece] and ours is not None:
                    self.excuse(piece)

    def has_changed(self, piece: Piece) -> bool:
        """Return whether TiKV's checksum of a piece is no longer the same."""
        with self._noting_failure():
            answer = self._answers.get(piece)
            return answer is not None and self._cluster.checksums.of(piece.keys) != answer
        return False

    def excuse(self, piece: Piece) -> None:
        """Count a piece as not compared, because of an import."""
        self._withdraw(piece)
        self.note_failure(_IMPORTING)

    def note_failure(self, reason: str) -> None:
        """Note why a piece has no verdict."""
        self.reason, self.failure = self.reason or reason, self.failure or reason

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
        return private(", ".join(names[:_MOST_NAMES])) + more or f"the keys {keys}"

    def _has_data(self, keys: KeySet) -> bool:
        try:
            if any(any(self._first_chain.sums(KeySet((each,)))) for each in keys.ranges):
                return True
            return self._cluster.checksums.of(keys).kvs > 0
        except BkctlError:
            return True

    def _may_ask(self) -> bool:
        with self._noting_failure():
            self._check()
            return True
        return False

    def _ask(self, piece: Piece) -> Sums:
        keys, known = self._early.pop(piece.keys.ranges[0].start_key, (NO_KEYS, Sums()))
        if keys - piece.keys:
            keys, known = NO_KEYS, Sums()
        return known + self._cluster.checksums.of(piece.keys - keys)

    def _start_judging(self, piece: Piece, answer: Sums, parts: list[Piece]) -> None:
        """Get the sums for TiKV's answer from the totals of a piece's `parts`, or its files."""
        totals = [each.totals for each in parts if each.totals is not None]
        recorded = sum(totals, Sums()) if len(totals) == len(parts) else None
        if recorded is None or (recorded != answer and not all(e.is_exact for e in parts)):
            ours = self._reader.sums(self._chain, piece.keys, piece.weight)
        else:
            ours = Future()
            ours.set_result(recorded)
        self._reading[ours] = piece, answer

    def _judge_finished(self) -> list[Piece]:
        """Give a verdict on the pieces whose sums are known; return them, and those that failed."""
        finished = [(e, *self._reading.pop(e)) for e in list(self._reading) if e.done()]
        for read, piece, answer in finished:
            with self._noting_failure():
                ours = self._result_of(read)
                self._answers[piece] = answer
                if ours == answer:
                    self._confirm(piece)
                else:
                    self.different[piece] = ours
        return [piece for _, piece, _ in finished]

    def _confirm(self, piece: Piece) -> None:
        self._withdraw(piece)
        self.confirmed.add(piece)
        self.confirmed_weight += piece.weight

    def _withdraw(self, piece: Piece) -> None:
        self.confirmed_weight -= piece.weight * (piece in self.confirmed)
        self.confirmed.discard(piece)
        self.different.pop(piece, None)

    def _result_of(self, read: Future[Sums]) -> Sums | None:
        try:
            return read.result()
        except CorruptionError as e:
            self.corruption.append(str(e))
            return None

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except OutOfTimeError as e:
            self.reason = self.reason or str(e)
        except BkctlError as e:
            self.note_failure(str(e))
