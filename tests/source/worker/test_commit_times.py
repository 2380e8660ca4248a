"""Wrong commit timestamps stop a backup or fail its verification; backdated versions do not."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.mvcc.format.keys import encode_ts
from bkctl.repository.backupmeta.meta import ANY_TIME
from bkctl.store.datadir.store_ident import API_V2
from examples.tikv_store import TikvStore
from tests.support.backup_schedule import LONG, Nights, at
from tests.support.console import bkctl, process
from tests.support.handmade_backups import existing
from tests.support.planted_bugs import plant
from tests.support.take_backup import backup, whole

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


@pytest.fixture
def nights(tmp_path: Path) -> Nights:
    """Return a store with a full backup, and with a put and a delete after it."""
    made = Nights(tmp_path)
    for key in (b"a", b"b", b"c", b"d"):
        made.put(key, 1)
    made.back_up("one", 10)
    made.put(b"a", 12, LONG)
    made.delete(b"b", 13)
    return made


def backdate(nights: Nights) -> None:
    nights.ingest(5, b"imported", [b"new"])
    nights.remove(b"c", 1)


def verify(repository: Path):
    return bkctl("verify", "--all", "--storage", repository, "--level", "deep", "--jobs", 1)


def back_up_with(bug: str, nights: Nights, *options: str):
    source = "--db", nights.store.path, "--region-map", "none", "--end-ts", at(20)
    target = "--storage", nights.repository, "--name", "two", "--jobs", 1, *options
    return process("backup", *source, *target, env=os.environ | plant(bug, nights.folder / "bug"))


@pytest.mark.parametrize("has_backdated", [False, True])
def test_only_files_with_backdated_versions_are_exempt(nights: Nights, has_backdated: bool) -> None:
    if has_backdated:
        backdate(nights)
    nights.back_up("two", 20)
    files = existing(nights.repository, "two").read_meta().files
    start_ts = ANY_TIME if has_backdated else at(10)
    assert {(each.cf, each.start_version) for each in files} == {
        ("write", start_ts),
        ("default", start_ts),
    }
    assert nights.shown() == nights.there
    assert verify(nights.repository).code == 0


@pytest.mark.parametrize(
    ("bug", "has_backdated", "options"),
    [
        ("picked early", False, ["--incremental"]),
        ("written early", True, ["--incremental"]),
        ("written late", False, []),
    ],
)
def test_a_wrong_timestamp_stops_the_backup(
    nights: Nights, bug: str, has_backdated: bool, options: list[str]
) -> None:
    if has_backdated:
        backdate(nights)
    done = back_up_with(bug, nights, *options)
    assert done.returncode == 1, done.stderr
    assert "is outside the backup's time range" in done.stderr
    assert not (nights.repository / "two" / "backupmeta").exists()


@pytest.mark.parametrize(
    ("bug", "has_backdated", "finding"),
    [
        ("encoded early", False, "the backup's time range"),
        ("encoded off by one", True, "written with wrong commit timestamps"),
    ],
)
def test_a_wrongly_encoded_timestamp_fails_the_verification(
    nights: Nights, bug: str, has_backdated: bool, finding: str
) -> None:
    if has_backdated:
        backdate(nights)
    done = back_up_with(bug, nights, "--incremental")
    assert done.returncode == 0, done.stderr
    found = verify(nights.repository)
    assert found.code == 5
    assert finding in found.stdout + found.stderr


def test_raw_pairs_that_br_has_converted_are_backdated(tmp_path: Path) -> None:
    for name, ts, minute in (("one", at(1), 10), ("two", 1, 20)):
        with TikvStore(tmp_path / "store", api_version=API_V2) as store:
            store.put_raw(encode(b"r\0\0\0" + name.encode()) + encode_ts(ts), b"v\0")
        options = {"load_regions": whole, "is_raw": True, "incremental": True, "end_ts": at(minute)}
        report = backup(tmp_path / "store", tmp_path / "repo", name=name, **options)
        assert report.total_kvs == 1
    assert verify(tmp_path / "repo").code == 0
