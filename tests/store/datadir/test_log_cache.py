"""Open stopped stores repeatedly with a log cache, and compare with openings that have none."""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply.wal_refill import Refill
from bkctl.raft.raft_log.files.file_scan import Walk
from bkctl.raft.replayed_store import RaftSource
from bkctl.source.stores import log_cache
from bkctl.store.datadir.log_cache import LogCache
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.open_store import SourceOptions
from bkctl.store.snapshot.wal_copies import WalCopies
from tests.store.held import in_view
from tests.support.console import bkctl
from tests.support.real_stores import require_real, unpack
from tests.support.soak import IS_SOAK

pytestmark = [
    pytest.mark.usefixtures("one_process"),
    pytest.mark.skipif(IS_SOAK, reason="the counts need all work in this process"),
]


@pytest.fixture
def cache(tmp_path: Path) -> Iterator[LogCache]:
    with log_cache(tmp_path, is_local=True) as made:
        yield made


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the copies of a WAL, the scans of a Raft Engine file, and the fillings of a gap."""
    counts: Counter[str] = Counter()

    def count(owner: type, name: str, what: str) -> None:
        original = getattr(owner, name)

        def counting(*args: Any, **options: Any) -> Any:
            counts[what] += 1
            return original(*args, **options)

        monkeypatch.setattr(owner, name, counting)

    count(WalCopies, "copy", "wal")
    count(Walk, "rows", "raft")
    count(Walk, "__iter__", "batches")
    count(Refill, "run", "refill")
    return counts


def real_store(name: str, folder: Path) -> SourceOptions:
    key = require_real(name) / "master.key"
    return SourceOptions(unpack(name, folder)[0], master_key=key if key.exists() else None)


def contents(options: SourceOptions) -> object:
    """Open a store, and return its records and all findings, or the error."""
    try:
        with RaftSource(options) as source:
            return (
                in_view(source.db_dir, source.path),
                (source.ident, source.replica_statuses, source.lineage, source.last_sequence),
                (source.lost, source.damage.repairs, source.damage.uncertain),
            )
    except CorruptionError as e:
        return str(e)


def corrupt_wal(store: Path) -> None:
    log = max(store.glob("db/*.log"), key=lambda path: path.stat().st_size)
    with log.open("r+b") as file:
        file.seek(log.stat().st_size // 2)
        file.write(b"x" * 100)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["txn-titan", "txn-encrypted"])
@pytest.mark.parametrize("is_corrupt", [False, True])
def test_later_openings_read_no_log_and_find_the_same(
    name: str, is_corrupt: bool, tmp_path: Path, cache: LogCache, work: Counter[str]
) -> None:
    plain = real_store(name, tmp_path / "stores")
    if is_corrupt:
        corrupt_wal(plain.path)
    salvaging = replace(plain, salvages=True)
    expected = [contents(plain), contents(salvaging)]
    assert isinstance(expected[0], str) == is_corrupt
    work.clear()
    assert contents(replace(salvaging, cache=cache)) == expected[1]
    assert (work["wal"], work["refill"]) == (1, is_corrupt)
    work.clear()
    assert [contents(replace(each, cache=cache)) for each in (plain, salvaging)] == expected
    assert work.keys() <= {"batches"}  # of the rewrite files


@pytest.mark.parametrize("name", ["txn-titan", "txn-encrypted"])
def test_writes_from_the_raft_log_reach_no_opening_that_ignores_it(
    name: str, tmp_path: Path, cache: LogCache
) -> None:
    options = replace(real_store(name, tmp_path / "stores"), salvages=True)
    corrupt_wal(options.path)
    ignoring = replace(options, raft_log=RaftLogMode.IGNORE)
    contents(replace(options, cache=cache))
    assert contents(replace(ignoring, cache=cache)) == contents(ignoring)


@pytest.mark.parametrize("name", ["txn-titan", "txn-encrypted"])
def test_the_copies_of_an_abandoned_opening_are_used(
    name: str, tmp_path: Path, cache: LogCache, work: Counter[str]
) -> None:
    options = real_store(name, tmp_path / "stores")
    expected = contents(options)
    work.clear()
    RaftSource(replace(options, cache=cache), is_led=True).close()
    assert contents(replace(options, cache=cache)) == expected
    assert work["wal"] == 1
    assert cache.folder is not None
    assert not list(cache.folder.rglob("*.log"))


@pytest.mark.thorough
def test_a_corrupt_raft_log_is_salvaged_once(
    tmp_path: Path, cache: LogCache, work: Counter[str]
) -> None:
    options = replace(real_store("txn-titan", tmp_path / "stores"), salvages=True)
    intact = contents(options)
    log = max(options.path.glob("raft-engine/*.raftlog"))
    with log.open("r+b") as file:
        file.seek(len(log.read_bytes().rstrip(b"\0")) // 2)
        file.write(b"x" * 100)
    expected = contents(options)
    assert intact != expected == contents(replace(options, cache=cache))
    work.clear()
    assert contents(replace(options, cache=cache)) == expected
    assert not work


def test_logs_that_have_changed_are_read_again(tmp_path: Path, cache: LogCache) -> None:
    options = replace(real_store("txn-titan", tmp_path / "stores"), salvages=True)
    before = contents(replace(options, cache=cache))
    for log in max(options.path.glob("db/*.log")), max(options.path.glob("raft-engine/*.raftlog")):
        os.truncate(log, len(log.read_bytes().rstrip(b"\0")) // 2)
        expected = contents(options)
        assert before != expected == contents(replace(options, cache=cache))
        before = expected


def test_a_file_system_without_hard_links_only_costs_time(
    tmp_path: Path, cache: LogCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*args: object, **options: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)
    options = real_store("txn-titan", tmp_path / "stores")
    assert [contents(replace(options, cache=cache)) for _ in range(2)] == [contents(options)] * 2


@pytest.mark.thorough
def test_the_doctor_and_its_backup_read_each_wal_once(tmp_path: Path, work: Counter[str]) -> None:
    stores, folder = unpack("txn-three", tmp_path / "stores"), tmp_path / "work"
    corrupt_wal(stores[1])
    folder.mkdir()
    given = "--db", *stores, "--storage", tmp_path / "saved", "--work-dir", folder
    found = bkctl("doctor", *given, "--json").document
    assert [each["state"] for each in found["stores"]] == ["ok", "damaged", "ok"]
    assert (work["wal"], work["refill"]) == (3, 1)
    work.clear()
    assert bkctl(*found["arguments"]).code == found["expected_exit_code"]
    # The damaged WAL is refused before it is salvaged.
    assert (work["wal"], work["refill"]) == (4, 1)
    assert not list(folder.iterdir())
