"""Tests that every reader of a chain agrees on RawKV backups that are limited to a key range."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from pyarrow.parquet import read_table

from bkctl.store.datadir.store_ident import API_V1
from tests.maintain.merge.chains import merged, report_of
from tests.support.backup.raw_pairs import KEYS, Pairs, read_out, restored, take
from tests.support.console import bkctl
from tests.support.real_stores import raw_backup
from tests.support.soak import rounds

pytestmark = pytest.mark.usefixtures("one_process")


def exported(repository: Path, to: Path, *options: object) -> dict[bytes, bytes]:
    outcome = bkctl("export", "--storage", repository, "--to", to, "--format", "parquet", *options)
    assert outcome.code == 0, outcome.stderr
    assert "not in backup" not in outcome.stdout + outcome.stderr
    rows = [row for path in sorted(to.glob("*.parquet")) for row in read_table(path).to_pylist()]
    pairs = {bytes.fromhex(row["key"]): row["value"] for row in rows}
    assert len(pairs) == len(rows)
    return pairs


def test_a_raw_backup_of_a_key_range_that_br_took_is_exported(tmp_path: Path) -> None:
    repository = raw_backup()
    assert len(exported(repository, tmp_path / "out", "--jobs", 2)) == 1000


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(rounds(1, 40)))
def test_a_raw_chain_of_a_key_range_is_the_same_for_every_reader(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    pairs, repository = Pairs(tmp_path / "store", rng, API_V1), tmp_path / "repo"
    # An unencoded key of 8 or 17 bytes looks like an encoded one with a timestamp.
    start, end = rng.choice((b"b" * 8, b"b" * 9, b"a")), rng.choice((b"k" * 17, b"kk", b""))
    for number in range(4):
        for _ in range(2 if number else 10):
            pairs.play()
        borders = sorted(rng.sample(KEYS, 5))
        take(pairs, repository, f"b{number}", *borders, start_key=start, end_key=end)
    expected = {k: v for k, v in pairs.live().items() if start <= k and (not end or k < end)}
    assert expected
    assert exported(repository, tmp_path / "out") == expected
    assert exported(repository, tmp_path / "salvaged", "--skip-damaged") == expected
    report_of(merged(repository, name="m"))
    for name in ("b3", "m"):
        assert read_out(repository, name) == expected
        assert restored(repository, tmp_path / name, name) == expected
