"""The real `confirm` on a virtual clock, with stand-ins for TiKV and for the chain's files.

A piece stands for many Regions, and has `ROWS` rows however much it weighs.
"""

from concurrent.futures import Future
from contextlib import nullcontext
from itertools import islice
from types import SimpleNamespace

from bkctl.clients.checksum import ASKABLE_KEYS, Sums
from bkctl.confirm import run
from bkctl.confirm.chain import Draft, Piece
from bkctl.confirm.cluster import ClusterAccess
from bkctl.errors import ClusterError, CorruptionError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.storage.noop import NoopStorage

ROWS, VALUE = 200, bytes(4000)
# Two requests at a time on each store of 16 cores, each at 60 MB/s; and a run's round trip.
STORE_RATE, SCAN_SECONDS = 120e6, 0.02


def key(piece, row=0):
    return b"%06d%03d" % divmod(piece * ROWS + row, ROWS)


def rows_in(keys):
    first, end = (
        int(e[:6]) * ROWS + int(e[6:9]) + (len(e) > 9) for e in (keys.start_key, keys.end_key)
    )
    return (divmod(n, ROWS) for n in range(first, end))


def keys_of(piece):
    return KeySet((KeyRange(key(piece), key(piece + 1)),))


def submit(call, *arguments):
    future = Future()
    try:
        future.set_result(call(*arguments))
    except ClusterError as e:
        future.set_exception(e)
    return future


class World:
    """A cluster and its chain. A test sets these attributes:

    - `changed`: the pieces that incremental backups have files for.
    - `wrong`, `missing`: the (piece, row) that the chain has wrong, or lacks.
    - `is_hidden`: whether the wrong rows leave the checksums as they are.
    - `corrupt`: the pieces whose new files are invalid. `busy`: those that TiKV refuses.
    - `heals`: whether a second scan is right.
    - `has_totals`: whether TiKV gives the totals of the changes, which are then all equal.
    - `compared`: the pieces that the scan has compared with the chain.
    """

    def __init__(self, monkeypatch, terabytes, stores=3, count=600):
        self.count, self.weight, self.stores = count, int(terabytes * 1e12 / count), stores
        self.changed, self.wrong, self.missing = set(), set(), set()
        self.corrupt, self.busy = set(), set()
        self.is_hidden = self.is_importing = self.has_gc_passed = self.is_cancelled = False
        self.heals, self.nights, self.base, self.on_checksum = True, 0, None, lambda piece: None
        self.has_totals, self.compared, self.check_gc = False, set(), lambda: None
        monkeypatch.setattr(run, "ChangeQuery", lambda *_: self._query())
        monkeypatch.setattr(run, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(run, "is_importing", lambda pd: self.is_importing)
        monkeypatch.setattr(run, "ClusterSnapshot", lambda pd, _, check: Tikv(self, pd, check))
        monkeypatch.setattr(run, "DraftChain", lambda *_: Chain(self))

    def back_up(self, scan_seconds=60, *, is_full=False, early=(), share=None, is_archive=False):
        """Confirm a backup. `early` are the pieces that TiKV has answered during its scan."""
        self.now, self.nights = 0.0, self.nights + 1
        self.asked, self.scanned, self.said, self.rescanned = [], [], [], set()
        self.base = None if is_full else self.base
        threads = nullcontext(SimpleNamespace(submit=submit))
        pd = SimpleNamespace(threads=lambda *_: threads, ending_if=lambda _: nullcontext())
        unused = dict.fromkeys(("keyspaces", "window", "tables", "read_limit", "resolves_locks"))
        access = ClusterAccess(
            cluster_id=1,
            end_ts=self.nights,
            api_version=0,
            connect=lambda: nullcontext(pd),
            check_gc=self.check_gc,
            is_cancelled=lambda: self.is_cancelled,
            **unused,
        )
        draft = Draft(SimpleNamespace(start_ts=0, end_ts=self.nights, uncovered=(), covered=()), ())
        request = run.ConfirmRequest(
            cluster=access,
            storage=NoopStorage(),
            base=self.base,
            cipher=None,
            share=share,
            scan_seconds=scan_seconds,
            early={key(n): (keys_of(n), self.true_sums()) for n in early},
            totals=SimpleNamespace(compare=lambda keys, *_: (keys, NO_KEYS)),
            compared=KeySet.of(keys_of(n).span for n in self.compared),
            is_archive=is_archive,
            was_importing=False,
            scan_again=lambda keys: self._scan_again(keys) or (draft, keys),
            note_corruption=self.said.append,
            notify=self.said.append,
        )
        found = run.confirm(draft, request)
        backlog = (found.backlog or ALL_KEYS.ranges) if found.has_backlog else ()
        self.base = SimpleNamespace(confirmation=found, backlog=backlog)
        return found

    def _query(self):
        refusal = "" if self.has_totals else "this release must not be asked for totals"
        return SimpleNamespace(refusal=refusal, ask_rest=lambda *_: "")

    def true_sums(self):
        return Sums(0, ROWS, self.weight)

    def _scan_again(self, keys):
        self.rescanned = {n for n in range(self.count) if key(n) in keys}
        if self.heals:
            self.wrong = {each for each in self.wrong if each[0] not in self.rescanned}
            self.missing = {each for each in self.missing if each[0] not in self.rescanned}
            self.corrupt -= self.rescanned


class Tikv:
    scannable, threads = ASKABLE_KEYS, 1

    def __init__(self, world, pd, check):
        self.world, self.pd, self.check, self.checksums = world, pd, check, self

    def comparable(self):
        return KeySet((KeyRange(key(0), key(self.world.count)),))

    def has_gc_passed(self):
        return self.world.has_gc_passed

    def tables_with(self, keys):
        return ()

    def store_of(self, keys):
        return int(keys.span.start_key[:6]) % self.world.stores

    def seconds_shunned(self):
        return 0

    def unlisted(self, keys):
        return KeySet(())

    def regions(self, keys):
        return (keys_of(n).span for n in range(self.world.count))

    def of(self, keys):
        if not keys:
            return Sums()
        piece = self._serve(keys.span, self.world.weight / STORE_RATE / self.world.stores)
        self.world.asked.append(piece)
        return self.world.on_checksum(piece) or self.world.true_sums()

    def scan(self, keys, limit):
        self.world.scanned.append(self._serve(keys, SCAN_SECONDS))
        return [(key(*each), VALUE) for each in islice(rows_in(keys), limit)], keys.end_key

    def _serve(self, keys, seconds):
        self.check()
        if (piece := int(keys.start_key[:6])) in self.world.busy:
            raise ClusterError("the store is busy")
        self.world.now += seconds
        return piece


class Chain:
    continued = ASKABLE_KEYS

    def __init__(self, world):
        self.world, self.wrong, self.missing = world, set(world.wrong), set(world.missing)
        self.corrupt, self.lost = set(world.corrupt), [0] * world.count
        self.odd = set() if world.is_hidden else {piece for piece, _ in world.wrong}
        for piece, _ in world.missing:
            self.lost[piece] += 1

    def _numbers(self, keys):
        return range(int(keys.span.start_key[:6]), int(keys.span.end_key[:6]))

    def _sums(self, n):
        return Sums(n in self.odd, ROWS - self.lost[n], self.world.weight)

    def _file(self, n):
        kvs = ROWS - self.lost[n]
        return BackupFile(str(n), b"", key(n), key(n + 1), 0, 1, 0, kvs, 1, "write", 1)

    def pieces(self, keys):
        for n in self._numbers(keys):
            has_file, totals = self.lost[n] < ROWS, self._sums(n)
            weight, end = (self.world.weight, key(n + 1)) if has_file else (1, b"")
            is_changed = self.world.base and n in self.world.changed
            yield Piece(keys_of(n), weight, totals.kvs, end, None if is_changed else totals)

    def new_files(self, keys):
        new = (n for n in self._numbers(keys) if not self.world.base or n in self.world.changed)
        return (self._file(n) for n in new if self.lost[n] < ROWS)

    def new_layer(self, keys):
        return SimpleNamespace(name="new", files=list(self.new_files(keys)))

    def layers(self, keys):
        files = [self._file(n) for n in self._numbers(keys) if self.lost[n] < ROWS]
        return (SimpleNamespace(name="old", files=files),)

    def cut(self, piece, start, stop):
        return Piece(), piece, Piece()

    def keys_in(self, backup, file, places):
        return [key(int(file.name), int(each * ROWS)) for each in places]

    def pairs(self, keys, layers):
        rows = (each for each in rows_in(keys) if each not in self.missing)
        while batch := list(islice(rows, 20)):
            pairs = [(key(*each), b"wrong" if each in self.wrong else VALUE) for each in batch]
            yield pairs, pairs[-1][0] + b"\0", 0

    def sums(self, keys):
        for _ in range(batches := 50):
            self.world.now += self.world.weight / 40e6 / batches
            yield Sums()
        yield from map(self._sums, self._numbers(keys))

    def validate(self, file, advance):
        if int(file.name) in self.corrupt:
            raise CorruptionError(f"{file.name}: the index is wrong")
