"""Test that an incremental backup never skips a file or range that has changes."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, decode_ts, versioned_key
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.regions.plan import make_plan
from bkctl.regions.region import Region, RegionEpoch
from bkctl.regions.region_map import RegionMap, whole_key_space
from bkctl.source.dispatch import unchanged_files as changes
from bkctl.source.dispatch.unchanged_files import Changes, find_changes
from bkctl.sst.read.reader import FileReader, SstReader
from bkctl.store.db.database import Database
from bkctl.store.format.manifest import LiveFile
from bkctl.store.open_store import Source, SourceOptions
from examples.tikv_store import TikvStore
from tests.sst.table_builder import TableBuilder, internal
from tests.support.backup_model import History
from tests.support.histories import histories, windows
from tests.support.oracles import bench_tool, read_oracle
from tests.support.soak import rounds
from tests.support.take_backup import backup

Entry = tuple[bytes, bytes]


def scan(source: Source, db_dir: Path, start_ts: int, end_ts: int) -> list[Entry]:
    """Return the write CF and default CF records that a backup reads from the snapshot `db_dir`."""
    database = Database(db_dir, source.path)
    scanner = EntryScanner(database, DATA_PREFIX, DATA_END, start_ts, end_ts)
    entries: list[Entry] = []
    while (batch := scanner.scan_entries()) is not None:
        for segment in batch.segments:
            entries += zip(segment.keys.tolist(), segment.values.tolist(), strict=True)
            for keys, values in scanner.long_values.fetch(segment.default_keys):
                entries += zip(keys.tolist(), values.tolist(), strict=True)
    del scanner
    database.close()
    return sorted(entries)


def collected(source: Source, file: LiveFile, deletions_count: bool) -> changes._Properties:
    """Compute from an SST file's records the MVCC properties that TiKV would store in it."""
    stamps, trailers = [], []
    with FileReader(source.db_dir / file.name) as reader:
        sst = SstReader(reader, file.name, ingested=True)
        for block in sst.blocks():
            of_block: list[int] = []
            keys, _ = sst.read_entries(block, of_block)
            trailers += of_block
            stamps += [
                decode_ts(key[-8:])
                for key, trailer in zip(keys, of_block, strict=True)
                if deletions_count or trailer & 0xFF == 1
            ]
        range_deletions = sst.properties.num_range_deletions
    hides_nothing = not range_deletions and all(trailer & 0xFF == 1 for trailer in trailers)
    return changes._Properties(
        min(stamps, default=2**64 - 1), max(stamps, default=0), hides_nothing
    )


def fill(data: st.DataObject, history: History, tikv: TikvStore) -> None:
    """Replay a history into many files that overlap, with GC and dropped ranges on the way."""
    done = History()
    for operation in history.operations:
        getattr(tikv, operation.method)(*operation.arguments, **dict(operation.options))
        getattr(done, operation.method)(*operation.arguments, **dict(operation.options))
        what = data.draw(st.sampled_from(["", "", "flush", "flush", "collect", "drop", "compact"]))
        if what == "flush":
            tikv.flush()
        elif what == "compact":
            tikv.compact()
        elif what in ("collect", "drop"):
            there = [(key, ts) for key, versions in done.versions.items() for ts in versions]
            if there:
                data_key = versioned_key(*data.draw(st.sampled_from(sorted(there))))
                tikv.flush()
                family = tikv._families["write"]
                if what == "collect":
                    family.delete(data_key)
                else:
                    family.delete_range(data_key, data_key + b"\xff")
                tikv.flush()


@pytest.mark.thorough
@settings(max_examples=rounds(6, 400), suppress_health_check=list(HealthCheck))
@given(histories(max_steps=20), st.data())
def test_skipping_unchanged_files_does_not_alter_the_result(
    history: History, data: st.DataObject
) -> None:
    deletions_count = data.draw(st.booleans())
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            changes,
            "_read_properties",
            lambda source, file: collected(source, file, deletions_count),
        )
        with TikvStore(Path(folder) / "store") as tikv:
            fill(data, history, tikv)
        with Source(SourceOptions(tikv.path, work_dir=Path(folder))) as source:
            plan = make_plan(None, b"", b"", halves(data, history), False)
            for _ in range(3):
                start_ts, end_ts = data.draw(windows(history))
                found = find_changes(source, plan.ranges, start_ts, end_ts)
                entries = scan(source, source.db_dir, start_ts, end_ts)
                assert scan(source, source.without(found.unread), start_ts, end_ts) == entries
                read = found.ranges
                assert all(
                    any(r.data_start_key <= key < r.data_end_key for r in read)
                    for key, _ in entries
                )
                assert len(read) + len(found.skipped) == len(plan.ranges)


def halves(data: st.DataObject, history: History) -> RegionMap:
    """Two regions that meet at one of the history's keys."""
    keys = [versioned_key(key, 0)[1:-8] for key in history.versions if key]
    if not keys:
        return whole_key_space()
    cut = data.draw(st.sampled_from(sorted(keys)))
    return RegionMap.build(
        [Region(1, b"", cut, RegionEpoch(1, 1)), Region(2, cut, b"", RegionEpoch(1, 1))]
    )


@pytest.fixture
def source(tmp_path: Path) -> Iterator[Source]:
    """A store with two versions of a key, in a file that tests replace."""
    with TikvStore(tmp_path / "store") as tikv:
        tikv.write_record(b"k", 10, b"P\x09v\x01x")
        tikv.write_record(b"k", 20, b"P\x13v\x01x")
        tikv.flush()
    with Source(SourceOptions(tmp_path / "store", work_dir=tmp_path)) as opened:
        yield opened


SOUND = {
    "tikv.min_ts": (10).to_bytes(8, "big"),
    "tikv.max_ts": (20).to_bytes(8, "big"),
    "rocksdb.deleted.keys": b"\0",
}


def changes_with(source: Source, properties: dict[str, bytes]) -> Changes:
    """Give the store's only write CF file `properties`; return `find_changes` for (20, 30].

    The file has versions at the timestamps 20 and 10.
    """
    (path,) = (source.db_dir / f.name for f in source.live_files() if f.family == "write")
    keys = [versioned_key(b"k", ts) for ts in (20, 10)]
    records = [(internal(key), b"P\x09v\x01x") for key in keys]
    content = TableBuilder(5).build([records], properties)
    path.unlink()
    path.write_bytes(content)
    plan = make_plan(None, b"", b"", whole_key_space(), False)
    return find_changes(source, plan.ranges, 20, 30)


def test_a_file_of_old_versions_is_left_out_with_its_range(source: Source) -> None:
    found = changes_with(source, SOUND)
    assert len(found.unread) == 1
    assert not found.ranges
    assert next(iter(found.skipped)).reason.startswith("unchanged since ")


@pytest.mark.parametrize(
    "wrong",
    [
        {"tikv.max_ts": b""},
        {"tikv.max_ts": b"\0" * 7},
        {"tikv.max_ts": (21).to_bytes(8, "big")},
        {"tikv.min_ts": (21).to_bytes(8, "big")},
        {"tikv.min_ts": (11).to_bytes(8, "big")},
        {"tikv.min_ts": b"\xff" * 8, "tikv.max_ts": b"\0" * 8},
        {"tikv.num_errors": (1).to_bytes(8, "big")},
    ],
    ids=lambda wrong: ",".join(f"{k}={v.hex()}" for k, v in wrong.items()),
)
def test_file_with_invalid_properties_counts_as_changed(
    source: Source, wrong: dict[str, bytes]
) -> None:
    found = changes_with(source, SOUND | wrong)
    assert not found.unread
    assert len(found.ranges) == 1


@pytest.mark.parametrize("missing", ["tikv.min_ts", "tikv.max_ts"])
def test_file_without_timestamp_properties_counts_as_changed(source: Source, missing: str) -> None:
    found = changes_with(source, {name: v for name, v in SOUND.items() if name != missing})
    assert len(found.ranges) == 1


@pytest.mark.parametrize(
    "wrong",
    [
        {"rocksdb.deleted.keys": b"\1"},
        {"rocksdb.num.range-deletions": b"\1"},
        {"rocksdb.merge.operands": b"\1"},
    ],
    ids=lambda wrong: next(iter(wrong)),
)
def test_file_that_may_have_deletes_stays_in_the_snapshot(
    source: Source, wrong: dict[str, bytes]
) -> None:
    found = changes_with(source, SOUND | wrong)
    assert not found.unread
    assert not found.ranges


def test_file_with_corrupt_properties_counts_as_changed(source: Source) -> None:
    changes_with(source, SOUND)
    (path,) = (source.db_dir / f.name for f in source.live_files() if f.family == "write")
    content = bytearray(path.read_bytes())
    content[content.index(b"tikv.max_ts")] ^= 1
    path.write_bytes(content)
    plan = make_plan(None, b"", b"", whole_key_space(), False)
    found = find_changes(source, plan.ranges, 20, 30)
    assert len(found.ranges) == 1
    path.unlink()
    assert len(find_changes(source, plan.ranges, 20, 30).ranges) == 1


def test_range_with_a_lock_is_not_skipped(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as tikv:
        tikv.must_prewrite_put(b"k", b"v", b"k", 15)
    with Source(SourceOptions(tmp_path / "store")) as source:
        plan = make_plan(None, b"", b"", whole_key_space(), False)
        assert len(find_changes(source, plan.ranges, 20, 30).ranges) == 1


@pytest.mark.thorough
def test_incremental_time_ranges_match_the_expected_checksums(tmp_path: Path) -> None:
    store = tmp_path / "store"
    sizes = map(str, (20_000, 60, 4, 7, 8, 0, 20))
    subprocess.run([bench_tool("tikvgen"), store, *sizes], check=True, capture_output=True)
    for line in read_oracle(tmp_path / "store.oracle"):
        if line.kind != "inc":
            continue
        reports = [
            backup(
                store,
                tmp_path / f"repository-{read_all}",
                start_ts=line.start_ts,
                end_ts=line.end_ts,
                name=f"b{line.start_ts}",
                read_all=read_all,
            )
            for read_all in (False, True)
        ]
        for report in reports:
            assert report.status == "ok"
            assert (report.total_kvs, report.crc64xor) == (line.kvs, line.crc64xor)
        if not line.kvs:
            assert reports[0].ranges.total == 0
