"""Test --skip-damaged on randomly corrupted stores, against backups taken before the corruption."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest
from msgspec import structs

from bkctl.backup.pipeline import take_backup
from bkctl.codec.memcomparable import encode
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.report import Report
from examples.tikv_store import TikvStore
from tests.backup.layered import LayeredStore
from tests.store.titan.titan_store import TitanStore
from tests.support.soak import rounds
from tests.support.source.sst_files import sst_files
from tests.support.take_backup import Quiet, backup, request
from tests.tidb.stores import pairs_of

END_TS = 1500


def salvage(store: Path, repository: Path, name: str, **options: object) -> Report:
    options = {"end_ts": END_TS, "resolve_locks": True, **options}
    asked = request(store, repository, name=name, **options)
    source = structs.replace(asked.source, salvages=True)
    return take_backup(structs.replace(asked, source=source), Quiet())


def hurt(path: Path, rng: random.Random) -> None:
    """Damage a file in one of the ways in which files are damaged."""
    data = bytearray(path.read_bytes())
    way = rng.choice(["missing", "cut", "bit", "bit", "bit", "page", "page"])
    at = rng.randrange(len(data))
    if way == "missing":
        path.unlink()
        return
    if way == "cut":
        del data[at:]
    elif way == "bit":
        data[at] ^= 1 << rng.randrange(8)
    else:
        data[at : at + 4096] = bytes(len(data[at : at + 4096]))
    path.write_bytes(data)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(rounds(1, 60)))
def test_saved_keys_are_correct_and_lost_keys_are_reported(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    store = tmp_path / "store"
    layered = LayeredStore(store, rng.choice(["zstd", "lz4", "none"]), 4000, rng)
    layered.fill()
    for _ in range(12):
        layered.change()
    layered.close()
    repository = tmp_path / "backups"
    backup(store, repository, name="sound", end_ts=END_TS)
    truth = dict(pairs_of(repository, "sound"))
    for number in range(rounds(4, soak=6)):
        damaged = tmp_path / f"damaged-{number}"
        shutil.copytree(store, damaged)
        files = sst_files(damaged)
        for path in rng.sample(files, min(len(files), rng.choice([1, 1, 2, 3]))):
            hurt(path, rng)
        report = salvage(damaged, repository, f"n{number}")
        saved = dict(pairs_of(repository, report.name))
        lost = KeySet.of(each.keys for each in report.lost)
        assert saved.items() <= truth.items()
        assert [key for key in truth.keys() - saved.keys() if key not in lost] == []
        assert not [each for each in report.covered or () if KeySet((each.keys,)) & lost]
        assert (report.status, report.name) == (
            ("partial", f"n{number}-partial") if lost else ("ok", f"n{number}")
        )
        assert report.is_published
        shutil.rmtree(damaged)


@pytest.mark.parametrize("is_committed", [True, False])
def test_overwritten_value_does_not_replace_a_lost_newer_one(
    tmp_path: Path, is_committed: bool
) -> None:
    """As large transactions write it; the older one must not stand for it, locked or not."""
    store = tmp_path / "store"
    with TikvStore(store) as tikv:
        tikv.default_record(b"b", 20, b"older" * 100)
        tikv.flush()
        for key in (b"a", b"b"):
            tikv.must_prewrite_put(key, b"newer" * 100, b"a", 20)
        tikv.must_commit(b"a", 20, 21)
        if is_committed:
            tikv.must_commit(b"b", 20, 21)
        tikv.flush()
        # Alone in its file: the record that leads there lies before all that is lost.
        tikv.default_record(b"b", 20, b"newest" * 100)
        tikv.flush()
    max(sst_files(store, "default")).unlink()
    report = salvage(store, tmp_path / "r", "n")
    assert (report.status, report.name) == ("partial", "n-partial")
    assert [each.keys for each in report.lost] == [KeyRange(b"b", b"b\0")]
    assert pairs_of(tmp_path / "r", "n-partial") == [(b"a", b"newer" * 100)]


def test_unresolvable_lock_loses_only_its_own_key(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as tikv:
        for key in (b"primary", b"locked", b"other"):
            tikv.must_prewrite_put(key, b"v", key, 10)
            tikv.must_commit(key, 10, 11)
        tikv.must_prewrite_put(b"locked", b"w", b"primary", 20)
        tikv.write_record(b"primary", 30, b"no record")
        tikv.put_raw(encode(b"no lock"), b"no lock", "lock")
    report = salvage(tmp_path / "store", tmp_path / "r", "n-partial")
    lost = [each.keys.start_key for each in report.lost]
    assert lost == [b"locked", b"no lock", b"primary"]
    assert pairs_of(tmp_path / "r", "n-partial") == [(b"other", b"v")]


def test_only_rawkv_keys_with_corrupt_values_are_lost(tmp_path: Path) -> None:
    store = tmp_path / "store"
    with TitanStore(store, per_file=10) as titan:
        for number in range(100):
            titan.put_raw(b"k%02d" % number, b"v%02d" % number * (100 if number % 4 == 0 else 1))
    (store / "titandb" / "000002.blob").unlink()
    other = store / "titandb" / "000004.blob"
    other.write_bytes(other.read_bytes().replace(b"v60" * 100, b"v60" * 99 + b"v61"))
    report = salvage(store, tmp_path / "r", "n", is_raw=True, resolve_locks=False)
    assert (report.status, report.total_kvs) == ("partial", 89)
    lost = [each.keys.start_key for each in report.lost]
    assert lost == [b"k%02d" % number for number in (*range(0, 40, 4), 60)]
