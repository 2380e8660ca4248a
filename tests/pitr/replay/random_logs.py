"""Write random logs with DDL, Region splits, unlogged rows and damage, and read them."""

import random
from bisect import bisect_right

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.errors import BkctlError
from bkctl.history.sources.log import log_history
from bkctl.keys import KeyRange
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.damage import LogSalvage
from bkctl.pitr.replay.backup import Indexes, ReplayRequest, replaying, select_keys
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import TablePart
from tests.support.br.table_backups import ddl_job, row_key
from tests.support.pitr.scenes import (
    BASE_TS,
    EMPTY,
    END_TS,
    FULL,
    NAMES,
    PLAIN,
    Scene,
    allowing_gaps,
    definition,
    entry,
)


def write_log(folder, seed, damage=0.4):
    """Write `repo` and `log`; return the writes as (time, key, value), or None after damage."""
    rng, scene = random.Random(seed), Scene(folder)
    log, splits = scene.log, []
    writes = [(2, row_key(id, n), b"old") for id in (FULL, PLAIN) for n in (1, 2)]
    writes += (12, row_key(FULL, 50), b"new"), (12, entry(FULL, 50), b"0")
    rows, unlogged = {key for _, key, _ in writes}, rng.choice((0, 0, 0.02))
    scene.create(rng.choice(["/*from(br)*/", *[""] * 9]))
    log.region_of = lambda key: bisect_right(splits, key)
    for ts in range(20, END_TS, 2):
        for id, n in sorted({(rng.choice([*NAMES]), rng.randrange(12)) for _ in range(6)}):
            key, kind = row_key(id, n), rng.random()
            if kind < 0.1:
                log.lock(key, ts - 1, ts) if kind < 0.05 else log.roll_back(key, ts - 1)
                continue
            is_odd = rng.random() < unlogged
            deletes = kind < 0.35 and (key in rows or is_odd)
            own = {key: None if deletes else rng.randbytes(rng.choice((9, 300)))}
            if id in (FULL, EMPTY) and (deletes or key not in rows) and not is_odd:
                own[entry(id, n)] = None if deletes else b"0"
            rows.discard(key) if deletes else rows.add(key)
            for each, value in [*own.items()] * rng.choice((1, 1, 2)):
                log.put(each, value, ts - 1, ts) if value else log.delete(each, ts - 1, ts)
                writes.append((ts, each, value))
        _maybe_ddl(scene, rng, ts)
        if rng.random() < 0.3:
            log.flush()
            splits = sorted([*splits, key, TablePart(id).prefix])
    log.finish(END_TS)
    return writes if rng.random() < 1 - damage else _damage(log.folder, rng)


def _maybe_ddl(scene, rng, ts):
    id, kind = rng.choice([*NAMES]), rng.random()
    if kind < 0.02:
        scene.allocate(id, rng.choice((5, 30_000, 900_000)), ts)
    elif kind < 0.03:
        scene.log.meta(b"DB:2", b"Table:%d" % id, None, ts)
    elif kind < 0.05:
        table = definition(id)
        index = {"id": 2, "idx_name": {"O": "late", "L": "late"}, "state": 3, "backfill_state": 1}
        table["index_info"] = [*(table["index_info"] or ()), index]
        scene.log.meta(b"DB:2", b"Table:%d" % id, table, ts)
        scene.log.job(ts, ddl_job(7, id, id, ts - 1), min(ts + 9, END_TS))


def _damage(folder, rng):
    kind = rng.randrange(5)
    path = rng.choice(sorted(folder.rglob("*.meta" if kind > 2 else "*.log")))
    data = bytearray(path.read_bytes())
    if kind == 4:
        meta = Metadata.FromString(bytes(data))
        for part in meta.file_groups[0].parts:
            part.end_key = part.start_key
        data = meta.SerializeToString()
    elif kind == 1:
        data[rng.randrange(len(data))] ^= 4
    else:
        del data[rng.randrange(len(data)) :]
    path.write_bytes(data) if kind else path.unlink()


def replay(folder, seed):
    """Return the time, the covered keys, the versions, the gaps and the losses, or an error."""
    rng, salvage = random.Random(seed), LogSalvage()
    at, rule = rng.choice((END_TS, rng.randrange(20, END_TS))), rng.choice(("*", "*", "*l*"))
    choice = BackupChoice(
        StorageSpec("local", str(folder / "repo")), "base", at, gate=allowing_gaps()
    )
    select = select_keys(TableFilter.parse([f"shop.{rule}"]))
    request, log = ReplayRequest(choice, select, rng.choice([*Indexes])), _open(folder)
    try:
        with (
            replaying(request, log.salvaging(salvage) if seed % 2 else log) as done,
            open_storage(done.storage) as storage,
        ):
            chain = BackupChoice(done.storage, done.name).open(storage)
            found = [(each.commit_ts, each.key, each.value) for each in chain.scan(b"t", b"u")]
            totals = sum(each.total_kvs for each in chain.newest[1].files)
            gaps = done.gaps, sorted(done.empty_indexes), salvage.losses
            return at, chain.coverage.complete_keys, found, totals, gaps
    except BkctlError as e:
        return type(e).__name__


def changes(folder, seed):
    """Return the changed rows of some time range with their doubts, or an error."""
    start = random.Random(seed).randrange(BASE_TS, END_TS - 10)
    ranges = [KeyRange(part.prefix, part.end) for part in map(TablePart, NAMES)]
    try:
        with log_history(
            LocalStorage(folder / "repo"), _open(folder), start, start + 10
        ) as history:
            getattr(history, "expect", len)(ranges)
            rows = (row for each in ranges for row in history.changed(each.start_key, each.end_key))
            return start, [(e.key, e.before, [*e.versions], e.doubt) for e in rows]
    except BkctlError as e:
        return type(e).__name__


def _open(folder):
    return open_log(LocalStorage(folder / "log"))
