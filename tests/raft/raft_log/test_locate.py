"""Tests locating the Raft log in a data directory, and taking its snapshot."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bkctl.errors import SourceError, UsageError
from bkctl.raft.raft_log.locate import EnginePlace, RocksPlace, find_raft_log, raft_log_at
from bkctl.raft.raft_log.pin import pin_raft_log
from tests.raft.raft_log.logs import indexes, make_log
from tests.raft.raft_log.writer import FileWriter
from tests.support.raft.rocksdb_logs import records, write

OLD = "/var/lib/old"


def engine(folder: Path) -> EnginePlace:
    folder.mkdir(parents=True)
    FileWriter(folder, 1).write()
    return EnginePlace((folder,))


def rocks(folder: Path) -> RocksPlace:
    folder.mkdir(parents=True)
    (folder / "CURRENT").write_text("MANIFEST-000001\n")
    return RocksPlace(folder, None)


def settings(folder: Path, **sections: dict[str, str]) -> None:
    lines = ["[storage]", f'data-dir = "{OLD}"']
    for section, values in sections.items():
        lines.append(f"[{section.replace('_', '-')}]")
        lines += [f'{name.replace("_", "-")} = "{value}"' for name, value in values.items()]
    (folder / "last_tikv.toml").write_text("\n".join(lines))


def test_a_directory_without_a_raft_log(tmp_path: Path) -> None:
    assert find_raft_log(tmp_path) is None
    (tmp_path / "raft-engine").mkdir()
    (tmp_path / "raft-engine" / "LOCK").write_bytes(b"")
    (tmp_path / "raft").write_bytes(b"a file")
    assert find_raft_log(tmp_path) is None


@pytest.mark.parametrize("name", ["raft-engine", "raft/raft-engine"])
def test_raft_engine_is_found(tmp_path: Path, name: str) -> None:
    place = engine(tmp_path / name)
    assert find_raft_log(tmp_path) == place


def test_a_rocksdb_is_found(tmp_path: Path) -> None:
    place = rocks(tmp_path / "raft")
    assert find_raft_log(tmp_path) == place


def test_configured_directories_follow_a_moved_data_directory(
    tmp_path: Path,
) -> None:
    place = engine(tmp_path / "logs" / "engine")
    settings(tmp_path, raft_engine={"dir": f"{OLD}/logs/engine"})
    assert find_raft_log(tmp_path) == place


def test_configured_directories_outside_the_data_directory_are_unchanged(
    tmp_path: Path,
) -> None:
    store, other = tmp_path / "store", tmp_path / "other"
    store.mkdir()
    place = engine(other)
    (tmp_path / "spill").mkdir()
    settings(store, raft_engine={"dir": str(other), "spill_dir": str(tmp_path / "spill")})
    assert find_raft_log(store) == EnginePlace((*place.folders, tmp_path / "spill"))
    # A store that was moved, and its log with it, has nothing to do with what is there now.
    beside = engine(store / "raft-engine")
    assert find_raft_log(store) == EnginePlace((*beside.folders, tmp_path / "spill"))


def test_settings_for_the_rocksdb(tmp_path: Path) -> None:
    place = rocks(tmp_path / "elsewhere")
    settings(
        tmp_path,
        raftstore={"raftdb_path": f"{OLD}/elsewhere"},
        raftdb={"wal_dir": f"{OLD}/wal"},
        raft_engine={"dir": "", "spill_dir": ""},
    )
    assert find_raft_log(tmp_path) == RocksPlace(place.path, tmp_path / "wal")


def test_two_logs_are_reported(tmp_path: Path) -> None:
    engine(tmp_path / "raft-engine")
    rocks(tmp_path / "raft")
    with pytest.raises(SourceError, match="two Raft logs"):
        find_raft_log(tmp_path)


@pytest.mark.parametrize("name", ["raft", "raft-engine"])
def test_migration_source_is_used_if_there_are_two_logs(tmp_path: Path, name: str) -> None:
    engine(tmp_path / "raft-engine")
    rocks(tmp_path / "raft")
    settings(tmp_path)
    (tmp_path / "MIGRATING-RAFT").write_text(f"{OLD}/{name}//")
    found = find_raft_log(tmp_path)
    assert isinstance(found, RocksPlace if name == "raft" else EnginePlace)
    (tmp_path / "MIGRATING-RAFT").write_text(f"{OLD}/{name}")
    with pytest.raises(SourceError, match="two Raft logs"):
        find_raft_log(tmp_path)


@pytest.mark.parametrize("content", [b"[storage", b"\xff\xfe", b"raft-engine = 3\nstorage = []"])
def test_settings_that_cannot_be_read_are_reported(tmp_path: Path, content: bytes) -> None:
    place = engine(tmp_path / "raft-engine")
    (tmp_path / "last_tikv.toml").write_bytes(content)
    if content.startswith(b"raft"):
        assert find_raft_log(tmp_path) == place
    else:
        with pytest.raises(SourceError, match=r"last_tikv\.toml: .* is not valid TOML"):
            find_raft_log(tmp_path)


@pytest.mark.parametrize("is_live", [False, True])
def test_both_log_formats_are_snapshotted_and_read(tmp_path: Path, is_live: bool) -> None:
    stores = tmp_path / "engine", tmp_path / "rocks"
    (stores[0] / "raft-engine").mkdir(parents=True)
    make_log(stores[0] / "raft-engine")
    stores[1].mkdir()
    write(stores[1] / "raft", records(), [])
    work = tmp_path / "work"
    work.mkdir()
    for store in stores:
        place = find_raft_log(store)
        assert place is not None
        with pin_raft_log(place, work, is_live=is_live) as pinned:
            assert indexes(pinned.read({}), 3, 10, 50) == [*range(10, 50)]
        assert not [*work.iterdir()]


def test_a_stale_log_beside_the_configured_one_is_not_read(tmp_path, monkeypatch):
    store = tmp_path / "store"
    stale, configured = engine(store / "raft-engine"), engine(tmp_path / "raft")
    for path in stale.folders[0].iterdir():
        os.utime(path, (1, 1))
    settings(store, raft_engine={"dir": str(tmp_path / "raft")})
    with pytest.raises(UsageError, match="looks stale"):
        find_raft_log(store)
    monkeypatch.setitem(globals(), "OLD", str(store))
    settings(store, raft_engine={"dir": str(tmp_path / "raft")})
    assert find_raft_log(store, warn=pytest.fail) == configured


def test_a_specified_log_keeps_its_spill_directory(tmp_path):
    (folder,) = engine(tmp_path / "disk").folders
    settings(tmp_path, raft_engine={"spill_dir": f"{OLD}/spill"})
    with pytest.raises(SourceError, match="spill-dir"):
        raft_log_at(folder, tmp_path)
    for spill in tmp_path / "spill", folder / "spill":
        spill.mkdir()
        assert raft_log_at(folder, tmp_path) == EnginePlace((folder, spill))
