"""A slow or failing store delays no other, and the rotation skips none of its pieces."""

from concurrent.futures import Future
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import pairwise
from types import SimpleNamespace

from bkctl.clients.checksum import Sums
from bkctl.confirm import comparison, run
from bkctl.confirm.queues import MOST_RUNNING, StoreQueues
from bkctl.confirm.rotation import distance, first_cursor
from bkctl.errors import ClusterError
from bkctl.keys import KeyRange, KeySet
from tests.confirm.model import World, keys_of


@dataclass(frozen=True, eq=False)
class Whole:
    keys: KeySet
    totals = Sums()
    weight, is_exact = 1, True


def filled(count):
    queues = StoreQueues()
    for turn in range(count):
        queues.add(turn % 3, turn, turn)
    return queues


def test_the_other_stores_finish_while_one_does_not_answer():
    queues, taken = filled(300), {0: [], 1: [], 2: []}
    for store, item in iter(queues.take, None):
        taken[store].append(item)
        if store:
            queues.finish(store, is_answered=True)
    assert taken[0] == [*range(0, 300, 3)][:MOST_RUNNING]
    assert (taken[1], taken[2]) == ([*range(1, 300, 3)], [*range(2, 300, 3)])


def test_a_failing_store_does_not_use_up_its_queue_ahead_of_the_others():
    queues, stores = filled(300), []
    for store, _ in iter(queues.take, None):
        stores.append(store)
        queues.finish(store, is_answered=bool(store))
    assert (stores[:150].count(0), len(stores)) == (50, 300)


def test_the_cursor_stays_before_the_first_piece_that_a_slow_store_had_no_time_for(monkeypatch):
    class Stuck(StoreQueues):
        def _has_room(self, store):
            return store != 0 or len(world.asked) < 30

    monkeypatch.setattr(run, "_ROTATION_SECONDS", 300)
    world = World(monkeypatch, 1)
    world.back_up(is_archive=True)
    monkeypatch.setattr(comparison, "StoreQueues", Stuck)
    world.has_totals = True
    found = world.back_up(is_archive=True)
    order = sorted(range(world.count), key=lambda n: distance(first_cursor(1), keys_of(n)))
    skipped = next(n for n in order if n not in world.asked)
    assert order.index(skipped) < len(world.asked) - 30
    assert min(order, key=lambda n: distance(found.turns[0], keys_of(n))) == skipped


def test_a_failing_store_with_a_full_queue_does_not_end_the_comparison(monkeypatch):
    def store_of(keys):
        return int(int.from_bytes(keys.ranges[0].start_key, "big") % 4 == 0)

    def checksum(keys):
        if not store_of(keys):
            raise ClusterError("the store is busy")
        return Sums()

    def submit(function, piece):
        future = Future()
        pending.append((future, function, piece))
        if not store_of(piece.keys) and answered:  # After its first failure, it refuses at once.
            finish()
        return future

    def finish(*_):
        while pending:
            future, function, piece = answer = pending.pop()
            answered.append(answer)
            try:
                future.set_result(function(piece))
            except ClusterError as e:
                future.set_exception(e)

    monkeypatch.setattr(comparison, "_MOST_WAITING", 300)
    pending, answered = [], []
    cluster = SimpleNamespace(
        threads=10,
        checksums=SimpleNamespace(of=checksum, store_of=store_of),
        pd=SimpleNamespace(threads=lambda *_: nullcontext(SimpleNamespace(submit=submit))),
    )
    bounds = [n.to_bytes(2, "big") for n in range(2001)]
    pieces = [Whole(KeySet((KeyRange(*each),))) for each in pairwise(bounds)]
    sums = comparison.Comparison(None, cluster, {}, lambda: None, finish)
    sums.compare(pieces)
    assert len(sums.confirmed) == 500
