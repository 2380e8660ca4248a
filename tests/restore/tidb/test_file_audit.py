"""`restore --tidb --verify` exits with 5 for bugs in selecting and reading the backup's files."""

import random
import tracemalloc

import pytest
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.keys import NO_KEYS, KeyRange
from bkctl.repository.catalog import loaded_chain
from bkctl.repository.read import backup_reader
from bkctl.repository.read.chain_excerpt import Excerpts
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch
from bkctl.restore import plan
from bkctl.restore.tidb.loading.file_audit import FileCheck, Reading, _is_newest, audited
from bkctl.storage.local import LocalStorage
from examples.tikv_store import TikvStore
from tests.support.handmade_backups import write_record
from tests.support.restore.audited_tables import made
from tests.support.restore.bugs import plant
from tests.support.restore.tables import in_use, restore
from tests.support.take_backup import backup
from tests.tidb.made import number, row_key

__all__ = ["made"]


pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once", "one_process")]


def in_rows(spoil):
    return lambda batches: (
        spoil(e) if e.keys[0][:1] == b"t" and len(e) > 9 else e for e in batches
    )


def with_other_hashes(result):
    def spoiled(meta):
        return replace(meta, files=tuple(replace(e, sha256=bytes(32)) for e in meta.files))

    full, night = result[0].backups
    result[0].backups = full, replace(night, stored=replace(night.stored, meta=spoiled(night.meta)))
    return result


BUGS = {
    "no file is selected": (Excerpts, "of", lambda e: replace(e, layers=())),
    "the incremental is skipped": (Excerpts, "of", lambda e: replace(e, layers=e.layers[:1])),
    "the base wins": (Excerpts, "of", lambda e: replace(e, layers=e.layers[::-1])),
    "the incremental covers nothing": (
        loaded_chain,
        "chain_coverage",
        lambda e: replace(e, usable=(e.usable[0], NO_KEYS)),
    ),
    "rows are lost": (backup_reader, "decode_pairs", in_rows(lambda e: e.slice(1, len(e)))),
    "values are exchanged": (
        backup_reader,
        "decode_pairs",
        in_rows(
            lambda e: (
                e
                if e.is_deleted.any()
                else replace(e, values=ByteStrings.of(e.values.tolist()[::-1]))
            )
        ),
    ),
    "the merge loses the end": (PairBatch, "overlaid", lambda e: e.slice(0, len(e) - 1)),
    "a file has another hash": (plan, "load_checked_chain", with_other_hashes),
}


@pytest.mark.parametrize("bug", [None, *BUGS])
def test_a_bug_in_the_reader(made, tmp_path, monkeypatch, bug):
    if bug:
        plant(monkeypatch, *BUGS[bug])
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        done = restore(made, cluster, sql, "--filter", "shop.orders", "--verify")
    expected = (5, False) if bug else (0, True)
    assert (done.code, ("shop", "orders") in tidb.tables) == expected, done.stdout + done.stderr
    assert ("278 key-value pairs, matching" in done.stdout) == (not bug)


def test_files_that_were_loaded_whole_are_not_read_again(made, tmp_path, monkeypatch):
    monkeypatch.delattr(FileCheck, "run")
    with in_use(made, tmp_path) as (cluster, _, sql):
        assert restore(made, cluster, sql, "full", "--verify").code == 0


def test_purged_rows_are_not_kept_in_memory(tmp_path, monkeypatch):
    with TikvStore(tmp_path / "store") as store, store.batched():
        for key in (row_key(9, number(n)) for n in range(20_000)):
            store.write_record(key, 11, write_record(b"P", 10, bytes(250)))
            store.write_record(key, 21, write_record(b"D", 20))
    backup(tmp_path / "store", tmp_path / "repo", end_ts=15, name="full")
    backup(tmp_path / "store", tmp_path / "repo", start_ts=15, end_ts=25, name="night")
    monkeypatch.setattr(backup_reader, "_BATCH_BYTES", 64 << 10)

    def peak(batches):
        tracemalloc.start()
        try:
            assert not list(batches)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    with LocalStorage(tmp_path / "repo") as storage:
        chain, reading = loaded_chain.load_chain(storage, ["full", "night"]), Reading()
        source = Excerpts(chain, None).of(KeyRange(b"t", b"u"))
        assert peak(audited(source, storage, reading)) < peak(source.batches(storage)) + (4 << 20)
    assert reading.is_merged
    assert sum(each.kvs for each in reading.sums.values()) == 40_000


@pytest.mark.parametrize("seed", range(30))
def test_only_the_newest_pairs_pass(seed):
    draw = random.Random(seed)
    keys, values = [b"k%d" % n for n in range(12)], [None, b"", b"a", b"b", b"ab"]

    def some():
        return {key: draw.choice(values) for key in draw.sample(keys, draw.randrange(12))}

    def batch(pairs):
        return PairBatch.of([BackedUpVersion(*each) for each in pairs])

    versions = [some() for _ in range(draw.randint(1, 3))]
    layers = [
        [batch(e) for e in (own[:4], own[4:]) if e]
        for own in map(sorted, map(dict.items, versions))
    ]
    newest = {key: value for layer in versions for key, value in layer.items()}
    for key in keys:
        for value in values:
            live = sorted(e for e in (newest | {key: value}).items() if e[1] is not None)
            assert _is_newest(batch(live), layers) == (value == newest.get(key))
