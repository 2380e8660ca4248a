"""Reading a backup chain in batches returns the same pairs and errors as reading it by key."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.codec import batch_join
from bkctl.errors import CorruptionError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import versioned_key
from bkctl.repository.read import backup_reader
from bkctl.repository.read.backup_reader import BackupSnapshot, batches_of_chain, merge_chain
from bkctl.sst.write import table_builder
from bkctl.storage.base import NotFoundError
from tests.support.handmade_backups import MadeBackup, put, write_record
from tests.support.soak import rounds


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_builder, "BLOCK_SIZE", 600)
    monkeypatch.setattr(backup_reader, "_BATCH_BYTES", 3000)
    monkeypatch.setattr(batch_join, "_PADDED_BYTES", 200_000)


def made_backup(folder: Path, pairs: dict[bytes, bytes | None], ts: int) -> MadeBackup:
    made, writes, long_values = MadeBackup(folder), [], []
    for key, value in sorted(pairs.items()):
        if value is None:
            writes.append((versioned_key(key, ts), write_record(b"D", ts - 1)))
        elif len(value) <= 255:
            writes.append(put(key, ts, value))
        else:
            writes.append(put(key, ts, None, ts - 1))
            long_values.append((versioned_key(key, ts - 1), value))
    for family, records in (("write", writes), ("default", long_values)):
        if records:
            made.add(family, records, total_kvs=0)
    return made


def read(layers, start: bytes = b"", end: bytes = b"", into: list | None = None) -> list:
    found = [] if into is None else into
    for batch in batches_of_chain(layers, start, end):
        assert len(batch)
        columns = batch.keys, batch.values, batch.commit_ts, batch.backups
        found += zip(*(each.tolist() for each in columns), strict=True)
    return found


@pytest.mark.thorough
def test_batches_have_the_newest_value_of_each_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Intact files must never need the slow path.
    monkeypatch.delattr(BackupSnapshot, "_read_file_versions")
    for seed in range(rounds(12, soak=1500)):
        draw = random.Random(seed)
        keys = [bytes(draw.choices(b"\0\1\xff", k=draw.randint(0, 18))) for _ in range(200)]
        keys += [b"\1" * 5000] * (seed % 3 == 0)
        layers, model = [], {}
        for number in range(draw.randint(1, 4)):
            sizes = draw.sample((None, 0, 7, 255, 256, 4000), draw.randint(1, 4))
            chosen = draw.sample(keys, draw.choice((1, 20, len(keys))))
            pairs = {
                key: None if (size := draw.choice(sizes)) is None else draw.randbytes(size)
                for key in chosen
            }
            made = made_backup(tmp_path / f"{seed}-{number}", pairs, 10 + number)
            usable = ALL_KEYS - KeySet.of([KeyRange(*sorted(draw.sample(keys, 2)))] * (seed % 2))
            layers.append((BackupSnapshot(made.backup_dir, made.files), usable))
            model |= {k: (k, v, 10 + number, number) for k, v in pairs.items() if k in usable}
        for start, end in ((b"", b""), sorted(draw.sample(keys, 2))):
            newest = [model[k] for k in sorted(model) if start <= k and (k < end or not end)]
            assert read(layers, start, end) == [row for row in newest if row[1] is not None], seed
            with_deletes = [
                (each.key, each.value, each.commit_ts)
                for batch in merge_chain(layers, start, end)
                for each in batch.versions()
            ]
            assert with_deletes == [row[:3] for row in newest], seed


@pytest.mark.parametrize("family", ["write", "default"])
def test_the_pairs_before_a_corrupt_block_are_returned(tmp_path: Path, family: str) -> None:
    draw = random.Random(1)
    pairs = {b"k%04d" % number: draw.randbytes(draw.choice((99, 300))) for number in range(400)}
    made = made_backup(tmp_path, pairs, 10)
    path = made.folder / next(each.name for each in made.files if each.cf == family)
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    backup = BackupSnapshot(made.backup_dir, made.files)
    by_key, in_batches = [], []
    with pytest.raises(CorruptionError) as expected:
        by_key.extend((each.key, each.value) for each in backup.versions(b"", b""))
    with pytest.raises(CorruptionError) as found:
        read([(backup, ALL_KEYS)], into=in_batches)
    assert str(found.value) == str(expected.value)
    assert [each[:2] for each in in_batches] == by_key
    assert 100 < len(by_key) < 300
    assert len(read([(backup, ALL_KEYS)], b"", by_key[-5][0])) == len(by_key) - 5


@pytest.mark.parametrize("stored_key", [b"a", b"c", None])
def test_a_missing_long_value_is_an_error(tmp_path: Path, stored_key: bytes | None) -> None:
    made = MadeBackup(tmp_path)
    made.add("write", [put(b"a", 10), put(b"b", 10, None)])
    if stored_key is not None:
        made.add("default", [(versioned_key(stored_key, 5), bytes(300))])
    found = []
    with pytest.raises(CorruptionError, match="default CF"):
        read([(BackupSnapshot(made.backup_dir, made.files), ALL_KEYS)], into=found)
    assert found == [(b"a", b"v", 10, 0)]


def test_the_pairs_before_a_missing_file_are_returned(tmp_path: Path) -> None:
    made = made_backup(tmp_path, {b"a": b"v", b"b": bytes(300)}, 10)
    (made.folder / made.files[1].name).unlink()
    found = []
    with pytest.raises(NotFoundError):
        read([(BackupSnapshot(made.backup_dir, made.files), ALL_KEYS)], into=found)
    assert found == [(b"a", b"v", 10, 0)]


def test_only_the_newest_version_in_a_file_counts(tmp_path: Path) -> None:
    made = MadeBackup(tmp_path)
    records = [(versioned_key(b"a", 900), write_record(b"D", 5))]
    records += [put(key, ts, b"%d" % ts) for key in (b"a", b"b") for ts in range(500, 10, -1)]
    made.add("write", records)
    assert read([(BackupSnapshot(made.backup_dir, made.files), ALL_KEYS)]) == [
        (b"b", b"500", 500, 0)
    ]
