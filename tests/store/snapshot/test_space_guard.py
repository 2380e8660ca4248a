"""Test that a snapshot of a running store releases files, and that none is read afterwards."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.errors import LowSpaceError, TempSpaceError
from bkctl.process.host.temp_space import require_temp_space
from bkctl.store.datadir.layout import locate
from bkctl.store.datadir.volume import Volume
from bkctl.store.db.database import Database
from bkctl.store.db.open_database import open_database
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot.held_files import HeldFiles
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.snapshot.space_guard import Needs, sparing_volume
from tests.support.running_store import key_of, make_store, pinned, running, wait_until

pytestmark = pytest.mark.thorough

ROWS = 200
Running = tuple[Path, Callable[[], None]]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    path = tmp_path_factory.mktemp("guard") / "store"
    make_store(path, ROWS)
    with running(path) as compact:
        yield path, compact


def span(table: int) -> tuple[bytes, bytes]:
    return b"z" + encode(key_of(table, 0)), b"z" + encode(key_of(table + 1, 0))


def counts(database: Database, table: int) -> tuple[int, int]:
    """Count a table's records with the record scan and with the batch scan."""
    batches = iter(database.scan_columns("write", *span(table)).take, None)
    return len(database.scan("write", *span(table)).take(2 * ROWS)), sum(len(k) for k, _ in batches)


def test_only_needed_files_stay_open_and_the_others_cannot_be_read(store: Running) -> None:
    path, compact = store
    with Source(SourceOptions(path)) as source, contextlib.ExitStack() as stack:
        early = stack.enter_context(contextlib.closing(open_database(source.db_dir, path)))
        assert counts(early, 1) == (ROWS, ROWS)
        lower, upper = span(5)
        files = [file for file in source.live_files() if file.family == "write"]
        needed = {f.name for f in files if f.smallest_key < upper and f.largest_key >= lower}
        assert source.keep_only(Needs(("write",), [span(5)])) is None
        # A file costs nothing until it is deleted.
        assert counts(early, 2) == (ROWS, ROWS)
        compact()
        wait_until(lambda: pinned(path) == needed)
        for _ in files:  # These would take the numbers of closed descriptors.
            stack.callback(os.close, os.open(next(path.glob("*.sst")), os.O_RDONLY))
        late = stack.enter_context(contextlib.closing(open_database(source.db_dir, path)))
        for database in (early, late):
            assert counts(database, 5) == (ROWS, ROWS)
            for table in (3, 7):
                with pytest.raises(LowSpaceError):
                    database.scan("write", *span(table)).take(ROWS)
                with pytest.raises(LowSpaceError):
                    database.scan_columns("write", *span(table)).take()


def test_a_rocksdb_scan_does_not_end_early_when_all_files_are_released(
    store: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, compact = store
    monkeypatch.setattr(Volume, "is_endangered", lambda _, free, deleted, written=0: deleted > 0)
    monkeypatch.setattr(Volume, "limits_writing", lambda _, free: False)
    with (
        Source(SourceOptions(path)) as source,
        contextlib.closing(open_database(source.db_dir, path)) as database,
    ):
        scan = database.scan("write", b"z", b"{")
        assert len(scan.take(10)) == 10
        compact()
        wait_until(lambda: source.keep_only(Needs(is_everything=True)) and not pinned(path))
        with pytest.raises(LowSpaceError, match="files that TiKV had deleted"):
            scan.take(100 * ROWS)
        assert source.held_back_bytes() > 0


def test_files_are_released_while_the_snapshot_is_still_being_made(
    store: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, compact = store
    monkeypatch.setattr(Volume, "is_endangered", lambda _, free, deleted, written=0: deleted > 0)
    monkeypatch.setattr(Volume, "limits_writing", lambda _, free: False)

    def slowly(view: StoreSnapshot) -> None:
        compact()
        wait_until(lambda: view.guard.release and not pinned(path))

    with pytest.raises(LowSpaceError, match="files that TiKV had deleted"):
        StoreSnapshot(locate(path), on_captured=slowly)


def test_a_reader_closes_the_files_of_a_snapshot_that_is_gone(store: Running) -> None:
    path, compact = store
    with Source(SourceOptions(path)) as source:
        database = open_database(source.db_dir, path)
        assert counts(database, 1) == (ROWS, ROWS)
    with contextlib.closing(database):
        compact()
        wait_until(lambda: not pinned(path))


def test_a_file_can_be_given_up_while_the_guard_looks_at_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.closing(HeldFiles(tmp_path, salvages=True)) as held:
        for name in "ab":
            (tmp_path / name).touch()
            held.add({name: (0, "")})
            (tmp_path / name).unlink()
        fstat = os.fstat

        def interrupted(descriptor: int) -> os.stat_result:
            if "b" not in held.lost:
                held.give_up("b", "no key")
            return fstat(descriptor)

        with monkeypatch.context() as patch:
            patch.setattr(os, "fstat", interrupted)
            assert list(held.deleted()) == ["a"]
        held.release(["b", "a"])
        assert not held.deleted()


def test_temporary_files_are_refused_only_next_to_a_running_store(
    store: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Volume, "free", lambda volume: volume.reserve + (100 << 20))
    with sparing_volume(store[0]):
        require_temp_space(tmp_path, 1 << 20, "the copy")
        with pytest.raises(TempSpaceError, match=r"needs 90 MiB.*store's volume.*--work-dir"):
            require_temp_space(tmp_path, 90 << 20, "the copy")
    with sparing_volume(shutil.copytree(store[0], tmp_path / "stopped")):
        require_temp_space(tmp_path, 90 << 20, "the copy")


@pytest.mark.parametrize(
    ("family", "smallest", "largest", "is_needed"),
    [
        ("default", b"a", b"b", False),
        ("default", b"a", b"c", True),
        ("default", b"e", b"g", False),
        ("default", b"a", b"z", True),
        ("default", b"m", b"z", False),
        ("default", b"", b"", True),
        ("raft", b"a", b"z", False),
        ("lock", b"x", b"z", True),
    ],
)
def test_a_file_is_needed_if_it_may_overlap(
    family: str, smallest: bytes, largest: bytes, is_needed: bool
) -> None:
    needs = Needs(("default",), [(b"c", b"e"), (b"k", b"m")], ("lock",))
    assert needs.include(family, smallest, largest) == is_needed
