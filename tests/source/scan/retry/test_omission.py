"""Saving stores that have write records without values, as after the loss of the WAL."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from rocksdict import Options, Rdict

from bkctl.codec.varint import encode_uvarint
from bkctl.mvcc.check import known_keys
from bkctl.mvcc.format.keys import versioned_key
from bkctl.source.scan.retry import omission
from tests.support import real_stores
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


def make_store(path: Path, count: int, without_value: Iterable[int]) -> None:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    db = Rdict(str(path), options, column_families={"lock": options, "write": options})
    write = db.get_column_family("write")
    for number in range(count):
        write[versioned_key(b"k%04d" % number, 11)] = b"P" + encode_uvarint(10)
    for number in set(range(count)).difference(without_value):
        db[versioned_key(b"k%04d" % number, 10)] = b"v" * 300
    del write
    db.close()


def salvage(*options: object) -> dict[str, Any]:
    done = bkctl("backup", "--skip-damaged", "--jobs", 1, "--json", *options)
    assert done.code == 8, done.stderr
    return dict(done.document)


@pytest.mark.parametrize("most", [5000, 100])
def test_only_the_keys_without_values_are_omitted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, most: int
) -> None:
    monkeypatch.setattr(omission, "_MOST_LISTED", most)
    runs = [(0, 9), *((n, n) for n in range(11, 1500, 7))]
    missing = [n for first, last in runs for n in range(first, last + 1)]
    make_store(tmp_path / "db", 1500, missing)
    storage = ("--storage", tmp_path / "repo")
    report = salvage("--db", tmp_path / "db", "--region-map", "none", *storage)
    assert report["total_kvs"] == 1500 - len(missing)

    def bounds(entries: list[dict[str, str]]) -> list[tuple[bytes, bytes]]:
        return [(bytes.fromhex(e["start_key"]), bytes.fromhex(e["end_key"])) for e in entries]

    listed = [(b"k%04d" % first, b"k%04d\0" % last) for first, last in runs]
    assert bounds(report["lost"]) == listed[:most]
    rest = [(listed[most][0], listed[-1][1])] if most < len(runs) else []
    assert bounds(report.get("uncertain", [])) == rest
    assert bkctl("verify", report["name"], "--level", "deep", *storage).code == 0


@pytest.mark.thorough
def test_stores_without_wals_give_more_than_the_best_of_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(known_keys, "_MOST_LISTED", 20)
    stores = real_stores.unpack("dead3", tmp_path)
    for path in tmp_path.glob("*/db/*.log"):
        path.unlink()
    (stores[0] / "db" / "CURRENT").touch()
    nowhere = ("--storage", "noop://")
    best = salvage("--db", stores[1], "--region-map", "none", *nowhere)
    together = salvage(*(each for store in stores for each in ("--db", store)), *nowhere)
    assert len(best["lost"]) > 64
    assert together["total_kvs"] > best["total_kvs"] > 21_700
