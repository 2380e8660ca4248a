"""A slow or failing store delays no other, and the rotation skips none of its pieces."""

from bkctl.confirm import comparison
from bkctl.confirm.queues import MOST_RUNNING, StoreQueues
from bkctl.confirm.rotation import distance, first_cursor
from tests.confirm.model import World, keys_of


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

    monkeypatch.setattr(comparison, "StoreQueues", Stuck)
    world = World(monkeypatch, 1)
    found = world.back_up(is_full=True, is_archive=True)
    order = sorted(range(world.count), key=lambda n: distance(first_cursor(1), keys_of(n)))
    skipped = next(n for n in order if n not in world.asked)
    assert order.index(skipped) < len(world.asked) - 30
    assert min(order, key=lambda n: distance(found.turns[0], keys_of(n))) == skipped
