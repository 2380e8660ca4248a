"""Test the comparison of replicas against a model, on random clusters with and without faults."""

from __future__ import annotations

import random

import pytest

from bkctl.commands.options.source.region_map import own_regions_loader
from bkctl.keys import KeySet
from bkctl.mvcc.format.keys import decode_data_key
from bkctl.process.events import Listener
from bkctl.source.dispatch.local_executor import backup_workers
from bkctl.source.model.context import RunContext
from bkctl.source.model.request import SourceRequest
from bkctl.source.model.scope import Scope
from bkctl.source.replica_comparison import compare_replicas
from bkctl.source.replicas import digests
from bkctl.store.open_store import SourceOptions
from tests.cluster.stores import write_rocksdb
from tests.source.replicas.clusters import (
    DROPPED,
    TABLES,
    make_cluster,
    records_of,
    row,
    schemas,
    visible,
)
from tests.support.raft.rounds import play
from tests.support.soak import rounds

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


def compare(paths):
    first, *others = map(SourceOptions, paths)
    request = SourceRequest(
        source=first,
        others=tuple(others),
        load_regions=own_regions_loader(None),
        scope=Scope(1 << 50),
        selects_replicas=True,
    )
    with backup_workers(1) as executor:
        return compare_replicas(request, RunContext(executor, Listener(), lambda: False))


def random_history(chance):
    history = schemas()
    for ts in range(20, 600, 2):
        key = row(chance.choice((*TABLES, DROPPED)), chance.randrange(60))
        history.append((key, ts, chance.choice((None, *map(chance.randbytes, (0, 9, 9, 300))))))
    return history


def collect_garbage(chance, records, history):
    """Remove replaced versions and the dropped table, as each store does at a time of its own."""
    safe_point, drops = chance.randrange(20, 400), chance.random() < 0.5
    newest = {key: ts for key, ts, _ in history if ts <= safe_point}
    for key, ts, value in history:
        is_garbage = ts < newest.get(key, 0) or (ts == newest.get(key) and value is None)
        if is_garbage or (drops and key >= row(DROPPED, 0)):
            for each in records_of(key, ts, value):
                records.pop(each, None)


def damage(chance, records, history):
    """Remove a record or a run of them, change a value, swap two values, or add a key."""
    old = [version for version in history if 20 <= version[1] < 400]
    key, ts, value = chance.choice(old)
    kind = chance.choice(("record", "file", "value", "swap", "key", "long value"))
    if kind in ("record", "file", "long value"):
        family = "default" if kind == "long value" else "write"
        stored = sorted(name for version in old for name in records_of(*version))
        stored = [name for name in stored if name[0] == family]
        first = chance.randrange(len(stored))
        for name in stored[first : first + (chance.randrange(150) if kind == "file" else 3)]:
            records.pop(name, None)
    elif kind == "swap":
        other = chance.choice(old)
        records |= records_of(key, ts, other[2]) | records_of(*other[:2], value)
    else:
        key = row(100, 70 + chance.randrange(9)) if kind == "key" else key
        records |= records_of(key, ts, chance.randbytes(len(value or b"x")))


@pytest.mark.parametrize("seed", range(rounds(6, soak=500)))
def test_exactly_the_keys_that_differ_are_found(tmp_path, monkeypatch, seed):
    chance = random.Random(seed)
    monkeypatch.setattr(digests, "CHUNK_KEYS", chance.choice((2, 8, 4096)))
    history, changed = random_history(chance), set()
    victim, lagging = chance.randint(1, 3), chance.randint(1, 3)
    lags = {region_id: chance.randrange(4) for region_id in (1, 2, 3)}
    whole = {name: value for version in history for name, value in records_of(*version).items()}

    def change(store_id, records):
        missing = {name: value for name, value in whole.items() if name not in records}
        collect_garbage(chance, records, history)
        if store_id == victim:
            before = visible(records | missing)
            for _ in range(chance.randint(1, 3)):
                damage(chance, records, history)
            after = visible(records | missing)
            keys = (key for key in {*before, *after} if before.get(key) != after.get(key))
            changed.update(key for key in map(decode_data_key, keys) if key < row(DROPPED, 0))

    def lag(store_id, region_id):
        return lags[region_id] * (store_id == lagging)

    found = compare(make_cluster(tmp_path, history, change, lag=lag))
    assert (found.regions, found.not_compared) == (3, ())
    assert sum(each.count for each in found.differences) == len(changed)
    assert all(key in KeySet.of(each.keys for each in found.differences) for key in changed)
    for each in found.differences:
        assert (each.differing, len(each.majority)) == ((victim,), 2)
        assert {example.key for example in each.examples} <= changed


@pytest.mark.parametrize("seed", range(rounds(3, soak=100)))
def test_elections_splits_and_merges_cause_no_difference(tmp_path, seed):
    lefts = play(seed, tmp_path).lefts
    assert not compare([write_rocksdb(left) for left in lefts]).differences
