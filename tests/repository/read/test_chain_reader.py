"""Lookups and scans of a backup chain return the same keys as a restore of the chain."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from bkctl.errors import DamagedBackupError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.chain_reader import (
    Answer,
    BackupChoice,
    ChainReader,
    KeyState,
    open_chain,
)
from bkctl.restore.directory.run import restore
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.url import open_storage, parse_storage
from examples.make_store import END_TS
from tests.conftest import SampleStore
from tests.maintain.merge.chains import END, WEEK, generated_chain
from tests.restore.rows import rows_of
from tests.support.backup.keys import KEY, OTHER
from tests.support.real_stores import raw_backup
from tests.support.soak import rounds, some
from tests.support.source.coverage import KEYS, new_cluster, restored, take_night
from tests.support.source.raw_histories import RawHistory, take
from tests.support.take_backup import backup, files_of
from tests.tidb import made
from tests.tidb.stores import opened

pytestmark = pytest.mark.thorough

ROUNDS = rounds(40, soak=5000)


@contextmanager
def reading(repository: Path, *args: Any, **options: Any) -> Iterator[ChainReader]:
    with open_storage(parse_storage(str(repository))) as storage:
        yield open_chain(storage, *args, **options)


def value_of(answer: Answer) -> bytes | None:
    assert (answer.value is not None) is (answer.state is KeyState.FOUND)
    return answer.value


@pytest.mark.parametrize("name", some("mvcc-long", soak=("mvcc-short",)))
def test_reading_a_chain_returns_the_keys_of_a_restore(name: str, tmp_path: Path) -> None:
    repository = tmp_path / "repo"
    rng = random.Random(name)
    names = generated_chain(name, repository, cuts=[0, WEEK[3], WEEK[5], END])
    for each_name in names[1:]:
        target = tmp_path / each_name
        restore(
            RestoreRequest(BackupChoice(parse_storage(str(repository)), name=each_name), target)
        )
        rows = rows_of(target)
        with reading(repository, each_name) as reader:
            scanned = {each.key: value_of(each) for each in reader.scan(b"", b"")}
            assert scanned == rows
            assert list(scanned) == sorted(scanned)
            present = rng.sample(sorted(rows), rounds(100, 300))
            absent = [key[:-1] + rng.randbytes(rng.randint(0, 3)) for key in present]
            for key in (*present, *absent):
                assert value_of(reader.get(key)) == rows.get(key), key.hex()
            start, end = sorted(rng.sample(sorted(rows), 2))
            part = [each.key for each in reader.scan(start, end)]
            assert part == sorted(key for key in rows if start <= key < end)


@pytest.mark.parametrize("seed", some(0, soak=tuple(range(1, 40))))
def test_uncovered_keys_are_distinguished_from_absent_keys(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    cluster = new_cluster(tmp_path / "store", rng)
    repository = tmp_path / "repo"
    for night in range(4):
        cluster.write_some()
        cluster.move()
        regions = cluster.pd_map()
        report = take_night(cluster, repository, regions, f"n{night}", allow_gaps=True)
        if report.status != "ok":
            continue
        plan = restored(repository, tmp_path / f"r{night}", name=report.name, allow_gaps=True).plan
        holes = [keys for hole in plan.holes for keys in hole.keys.ranges]
        told = KeySet.of((*plan.uncovered.ranges, *holes))
        truth = cluster.as_of(report.end_ts)
        with reading(repository, report.name) as reader:
            for key in (*KEYS, b"", b"k05x", b"z"):
                answer = reader.get(key)
                assert (answer.state is KeyState.NOT_COVERED) is (key in told)
                assert value_of(answer) == (None if key in told else truth.get(key))
            scanned = {each.key: each.value for each in reader.scan(b"", b"")}
            assert scanned == {key: value for key, value in truth.items() if key not in told}
            window = KeyRange(b"k05", b"k20")
            assert reader.not_covered(b"k05", b"k20") == told.within(window)


@pytest.mark.parametrize("seed", range(rounds(1, soak=40)))
def test_api_v2_rawkv_data_is_read_as_of_the_end_timestamp(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    history = RawHistory(rng)
    store, repository = tmp_path / "store", tmp_path / "repo"
    states = set()
    for number in range(3):
        history.play(store, 40)
        take(store, repository, incremental=True, end_ts=history.now, name=f"b{number}", jobs=1)
        expected = history.as_of(history.now)
        with reading(repository, f"b{number}") as reader:
            assert {each.key: each.value for each in reader.scan(b"", b"")} == expected
            for key in (*history.versions, b"r\0\0\0nothing"):
                answer = reader.get(key)
                assert value_of(answer) == expected.get(key)
                states.add(answer.state)
    assert {KeyState.FOUND, KeyState.DELETED, KeyState.NOT_FOUND} <= states


def test_a_real_rawkv_backup_of_br_is_read(tmp_path: Path) -> None:
    with reading(raw_backup()) as reader:
        pairs = [(each.key, each.value) for each in reader.scan(b"", b"")]
        assert len(pairs) == 1000
        for key, value in pairs[::100]:
            assert reader.get(key).value == value
        assert reader.get(b"key\0").state is KeyState.NOT_FOUND
        assert reader.get(b"a").state is KeyState.NOT_COVERED


def test_encrypted_files_are_read_with_their_key_only(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    repository = tmp_path / "repo"
    backup(sample_store.path, repository, name="b", end_ts=END_TS, cipher=KEY)
    with reading(repository, cipher=KEY) as reader:
        found = {each.key: each.value for each in reader.scan(b"", b"")}
        assert len(found) == sample_store.made.full_at_end.kvs
        for key in list(found)[::17]:
            assert reader.get(key).value == found[key]
    with reading(repository, cipher=OTHER) as reader, pytest.raises(UsageError, match="is wrong"):
        reader.get(key)
    with reading(repository) as reader, pytest.raises(UsageError, match="is encrypted; specify"):
        reader.get(key)


def test_corruption_affects_only_reads_of_the_corrupt_data(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    repository = tmp_path / "repo"
    backup(sample_store.path, repository, name="b", end_ts=END_TS)
    with reading(repository) as reader:
        keys = [each.key for each in reader.scan(b"", b"")]
    writes = (file for file in files_of(repository, "b") if file.cf == "write")
    path = repository / "b" / min(writes, key=lambda file: file.start_key).name
    content = bytearray(path.read_bytes())
    content[10] ^= 1
    path.write_bytes(content)
    with reading(repository) as reader:
        with pytest.raises(DamagedBackupError, match="the block's checksum is"):
            reader.get(keys[0])
        assert reader.get(keys[-1]).state is KeyState.FOUND
    (repository / "b" / "backupmeta").write_bytes(b"\xff")
    with pytest.raises(DamagedBackupError, match="backupmeta"), reading(repository, "b"):
        pass


def test_changed_bytes_end_in_the_right_answer_or_in_an_error(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    repository = tmp_path / "repo"
    backup(sample_store.path, repository, name="b", end_ts=END_TS)
    with reading(repository, "b") as reader:
        rows = {each.key: each.value for each in reader.scan(b"", b"")}
    rng = random.Random(5)
    found = 0
    for _ in range(ROUNDS):
        path = rng.choice(sorted(each for each in (repository / "b").iterdir() if each.is_file()))
        whole = path.read_bytes()
        data, at = bytearray(whole), rng.randrange(len(whole))
        if rng.random() < 0.5:
            data[at] ^= 1 << rng.randrange(8)
        elif rng.random() < 0.5:
            data[at : at + rng.randint(1, 8)] = rng.randbytes(8)
        else:
            del data[at:]
        path.write_bytes(data)
        key = rng.choice(sorted(rows))
        try:
            with reading(repository, "b") as reader:
                assert reader.get(key).value == rows[key], path.name
                assert {each.key: each.value for each in reader.scan(b"", b"")} == rows, path.name
        except (DamagedBackupError, UsageError):
            found += 1
        path.write_bytes(whole)
    assert found > ROUNDS // 10


def test_a_lookup_does_not_go_through_all_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, tidb = opened(tmp_path / "store")
    with store:
        tidb.create_database("shop")
        for each in range(30):
            table = tidb.create_table("shop", f"t{each}")["id"]
            tidb.insert(table, 1, b"v")
        end = tidb.mark()
    backup(tmp_path / "store", tmp_path / "repo", end_ts=end)
    examined: list[str] = []
    keys = BackupFile.keys.fget
    with reading(tmp_path / "repo") as reader:
        assert len(list(reader.files)) > 30
        counting = property(lambda file: examined.append(file.name) or keys(file))
        monkeypatch.setattr(BackupFile, "keys", counting)
        assert reader.get(made.row_key(table, made.number(1))).state is KeyState.FOUND
    assert len(set(examined)) <= 2
