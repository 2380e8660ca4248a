"""The checksums that are asked for during a scan."""

from contextlib import nullcontext
from types import SimpleNamespace

from bkctl.confirm import early
from bkctl.confirm.rotation import distance, first_cursor
from bkctl.errors import ClusterError
from bkctl.process import progress
from tests.confirm.model import Tikv, World, key, keys_of


def test_finished_files_are_asked_about_in_turn_until_gc_is_no_longer_held(monkeypatch):
    def check_gc():
        if len(world.asked) == 5:
            raise ClusterError("no service safe point holds GC")

    world = World(monkeypatch, 0.0003, count=30)
    world.now, world.asked = 0.0, []
    threads = nullcontext(SimpleNamespace(map=map))
    pd = SimpleNamespace(threads=lambda *_: threads, ending_if=lambda _: nullcontext())
    access = SimpleNamespace(
        end_ts=7, connect=lambda: nullcontext(pd), check_gc=check_gc, is_cancelled=lambda: False
    )
    monkeypatch.setattr(early, "ClusterSnapshot", lambda pd, _, check: Tikv(world, pd, check))
    monkeypatch.setattr(progress._thread, "is_ignored", False)
    own = early.EarlyChecksums(access)
    for piece in range(20, 40):  # The last ten cannot be compared.
        own.add(keys_of(piece).span)
    turns = sorted(range(20, 30), key=lambda piece: distance(first_cursor(7), keys_of(piece)))
    world.busy = {turns[1]}
    own.run()
    assert world.asked == [turns[0], *turns[2:6]]
    assert own.answers == {key(n): (keys_of(n), world.true_sums()) for n in world.asked}
    assert progress._thread.is_ignored
