"""Simulation steps that change a store between backups."""

from __future__ import annotations

import random
from dataclasses import replace

from tests.system.simulation.clock import HOUR, MINUTE
from tests.system.simulation.keys import KEYS, PREFIXES, TABLES, end_of, shown, value_of
from tests.system.simulation.life import Life, Lock, Place
from tests.system.simulation.truth import Version
from tests.tidb.made import MadeTidb, table_info


def night_falls(life: Life, dice: random.Random) -> None:
    life.store.date_files()
    life.clock.until_night()


def later(life: Life, dice: random.Random) -> None:
    life.store.date_files()
    life.clock.pass_by(dice.randint(1, 90) * MINUTE)


def transaction(life: Life, dice: random.Random) -> None:
    """Advance the clock, and then put or delete some random keys."""
    later(life, dice)
    write_now(life, dice)


def write_now(life: Life, dice: random.Random) -> None:
    """Put or delete some random keys at the current time; a few writes are rolled back."""
    tikv = life.store.tikv
    keys = [key for key in dice.sample(KEYS, dice.choice((1, 1, 2, 5))) if key not in life.locks]
    start_ts, commit_ts = life.clock.ts(), life.clock.ts()
    for key in keys:
        value = None if dice.random() < 0.35 else value_of(dice)
        rolls_back = dice.random() < 0.08
        if life.has(key):
            _prewrite(life, key, keys[0], start_ts, value)
            if rolls_back:
                tikv.must_rollback(key, start_ts)
            else:
                tikv.must_commit(key, start_ts, commit_ts)
        if not rolls_back:
            life.truth.commit(key, Version(commit_ts, start_ts, value))
        what = "delete" if value is None else f"put {len(value)} bytes"
        life.say(f"{what} {shown(key)}{' (rolled back)' if rolls_back else ''}")


def _prewrite(life: Life, key: bytes, primary: bytes, start_ts: int, value: bytes | None) -> None:
    if value is None:
        life.store.tikv.must_prewrite_delete(key, primary, start_ts)
    else:
        life.store.tikv.must_prewrite_put(key, value, primary, start_ts)


def lock(life: Life, dice: random.Random) -> None:
    """Leave a transaction lock on a random key, as a crashed client does."""
    key = dice.choice(KEYS)
    if key in life.locks or not life.has(key):
        return
    value = None if dice.random() < 0.3 else value_of(dice)
    start_ts = life.clock.ts()
    _prewrite(life, key, key, start_ts, value)
    life.locks[key] = Lock(start_ts, value)
    life.say(f"lock {shown(key)}")


def end_locks(life: Life, dice: random.Random) -> None:
    """Commit or roll back, at random, each transaction that has left a lock."""
    for key, held in life.locks.items():
        commit_ts = life.clock.ts()
        if dice.random() < 0.5:
            life.store.tikv.must_commit(key, held.start_ts, commit_ts)
            life.truth.commit(key, Version(commit_ts, held.start_ts, held.value))
            life.say(f"commit {shown(key)}")
        else:
            life.store.tikv.must_rollback(key, held.start_ts)
            life.say(f"roll back {shown(key)}")
    life.locks.clear()


def collect(life: Life, dice: random.Random) -> None:
    """Run GC up to ten minutes ago or, if GC is held back, up to just before the last backup."""
    safe_point = life.clock.ago(10 * MINUTE)
    if life.holds_gc or dice.random() < 0.15:
        newest = max((each.as_of for each in life.here.values()), default=0)
        safe_point = min(safe_point, newest - 1)
    # No transaction that may still commit began before it.
    safe_point = min((safe_point, *(held.start_ts - 1 for held in life.locks.values())))
    chance = dice.choice((1, 1, 0.5))
    gone = []
    for key in KEYS:
        if dice.random() < chance and (versions := life.truth.collect(key, safe_point)):
            gone.append(f"{shown(key)}:{len(versions)}")
            if life.has(key):
                life.store.remove(key, versions)
    life.say(f"GC up to {safe_point}: {' '.join(gone) or 'nothing'} goes")
    if dice.random() < 0.3:
        life.store.flush(("write", "default"), compacts=True)


def hold_gc(life: Life, dice: random.Random) -> None:
    """From now on, keep GC from passing the last backup, and let backups know the safe point."""
    life.holds_gc = True
    life.say("collection is held back")


def import_rows(life: Life, dice: random.Random) -> None:
    """Import rows with old timestamps into an empty table."""
    prefix = dice.choice(PREFIXES)
    keys = [key for key in KEYS if key.startswith(prefix)]
    if any(life.truth.versions(key) or key in life.locks for key in keys):
        return
    later(life, dice)
    age = dice.choice((0, 1, 26, 50, 24 * 40)) * HOUR
    rows = life.dropped.get(prefix, [])
    if rows and dice.random() < 0.5:
        life.say("a dropped table is brought back")
    else:
        rows = []
        for key in dice.sample(keys, dice.randint(1, len(keys))):
            commit_ts = life.clock.ts() - (age << 18)
            rows.append((key, Version(commit_ts, commit_ts - 1, value_of(dice))))
    for key, version in rows:
        life.truth.commit(key, version)
    _take_in(life, [(key, version) for key, version in rows if life.has(key)], dice)
    life.say(f"import of {age // HOUR} h ago: {' '.join(shown(key) for key, _ in rows)}")


def _take_in(life: Life, rows: list[tuple[bytes, Version]], dice: random.Random) -> None:
    """Add versions to the store without a transaction, by SST ingestion or by direct writes."""
    if rows and dice.random() < 0.7:
        life.store.ingest(rows)
    else:
        for key, version in rows:
            life.store.put_at_once(key, version)


def drop_table(life: Life, dice: random.Random) -> None:
    """Remove all records of a random table, without writing MVCC deletes."""
    prefix = dice.choice(PREFIXES)
    if any(key.startswith(prefix) for key in life.locks):
        return
    later(life, dice)
    life.store.vanish(prefix, end_of(prefix), one_by_one=dice.random() < 0.5)
    keys = [key for key in KEYS if key.startswith(prefix)]
    newest = [(key, life.truth.versions(key)[:1]) for key in keys]
    life.dropped[prefix] = [
        (key, one[0]) for key, one in newest if one and one[0].value is not None
    ]
    life.truth.vanish(keys)
    life.say(f"drop the table of {shown(next(k for k in KEYS if k.startswith(prefix)))}")


def create_tables(life: Life, dice: random.Random) -> None:
    """Write TiDB's table definitions to the store, once per simulation."""
    if life.has_tables or life.gaps:
        return
    life.has_tables = True

    class _Told(MadeTidb):
        def put(self, raw_key: bytes, value: bytes | None) -> None:
            super().put(raw_key, value)
            life.truth.commit(raw_key, Version(self.ts + 1, self.ts, value))

    tidb = _Told(life.store.tikv, life.clock.ts())
    for each in TABLES:
        tidb.write_table("test", table_info(each, f"t{each}"))
    life.clock.pass_by(MINUTE)
    life.say("TiDB creates its tables")


def restart(life: Life, dice: random.Random) -> None:
    life.store.close()
    life.say("restart")


def flush(life: Life, dice: random.Random) -> None:
    names = dice.choice((("write",), ("default",), ("default", "lock", "write", "raft")))
    compacts = dice.random() < 0.5
    life.store.flush(names, compacts=compacts)
    life.say(f"{'compact' if compacts else 'flush'} {' '.join(names)}")


def split(life: Life, dice: random.Random) -> None:
    key = dice.choice(KEYS)
    place = life.place_of(key)
    if place.start == key or len(life.regions) == 4:
        return
    at = life.regions.index(place)
    new = Place(life.next_id, key, place.end, place.version + 1, place.is_away)
    life.next_id += 2
    life.regions[at : at + 1] = [replace(place, end=key, version=place.version + 1), new]
    life.tell_regions()
    life.say(f"split region {place.id} at {shown(key)}")


def merge_regions(life: Life, dice: random.Random) -> None:
    key = dice.choice(KEYS)
    at = life.regions.index(life.place_of(key))
    if at + 1 == len(life.regions) or life.regions[at].is_away != life.regions[at + 1].is_away:
        return
    one, other = life.regions[at : at + 2]
    version = max(one.version, other.version) + 1
    life.regions[at : at + 2] = [replace(one, end=other.end, version=version)]
    life.tell_regions()
    life.say(f"region {other.id} is merged into {one.id}")


def move(life: Life, dice: random.Random) -> None:
    """Move a random Region to another store, or move it back with its current data."""
    place = life.place_of(dice.choice(KEYS))
    keys = [key for key in life.truth.keys if place.has(key)]
    if any(key in life.locks for key in keys) or len(life.regions) == 1:
        return
    if place.is_away:
        _take_in(life, [(key, each) for key in keys for each in life.truth.versions(key)], dice)
    else:
        life.store.vanish(place.start, place.end, one_by_one=dice.random() < 0.5)
    place.is_away = not place.is_away
    life.tell_regions()
    life.say(f"region {place.id} {'goes' if place.is_away else 'comes back'}")
