"""Tests that the memory for a row's history does not grow with the number of its versions."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.history.model import KeyHistory, Version
from bkctl.history.scratch import scratch_database
from bkctl.history.sources import log, write_records
from bkctl.history.sources.joined import JoinedHistory
from bkctl.history.undo import plan as planning
from bkctl.history.undo.analysis import table_writes
from bkctl.history.undo.analysis.survey import UndoRequest
from bkctl.history.undo.steps import UndoPlan
from bkctl.mvcc.format.keys import versioned_key
from bkctl.pitr.log import part_reader, sorting
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table, to_json
from bkctl.tidb.tablecodec import META, TablePart
from tests.support.br.log_writer import LogWriter
from tests.support.history.repositories import backup, from_log
from tests.tidb.made import number, row_key, row_v2, table_info

pytestmark = pytest.mark.thorough

KEY, ROWS = row_key(5, number(1)), TablePart(5)
COUNT, SIZE = 800, 10_000
COMMITS = range(102, 102 + 2 * COUNT, 2)
LIMIT = COUNT * SIZE // 3


@pytest.fixture(autouse=True)
def small_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorting, "RUN_BYTES", 200_000)
    monkeypatch.setattr(sorting, "_BLOCK_BYTES", SIZE)
    monkeypatch.setattr(part_reader, "_CHUNK", 50_000)
    monkeypatch.setattr(log, "MOST_BYTES", 100_000)
    monkeypatch.setattr(write_records, "MOST_BYTES", 100_000)
    monkeypatch.setattr(table_writes, "BATCH_BYTES", 100_000)


def value(ts: int) -> bytes:
    return row_v2({2: b"%0*d" % (SIZE, ts)})


def peak_of(run: Callable[[], None]) -> int:
    run()  # loads the modules
    tracemalloc.start()
    try:
        run()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def check_versions(found: KeyHistory) -> None:
    assert (found.key, found.before) == (KEY, value(COMMITS[0]))
    for version, ts in zip(found.versions, COMMITS[1:], strict=True):
        assert version == Version(ts, ts - 1, value(ts))


def test_stored_versions_are_reversed_on_disk(tmp_path: Path) -> None:
    keys = ByteStrings.of([versioned_key(KEY, ts) for ts in reversed(COMMITS)])
    writes = ByteStrings.of([b"P" + encode_uvarint(ts - 1) for ts in reversed(COMMITS)])
    commits = {versioned_key(KEY, ts - 1): ts for ts in COMMITS}

    def fetch(wanted: ByteStrings):
        for key in wanted.tolist():
            yield ByteStrings.of([key]), ByteStrings.of([value(commits[key])])

    def run() -> None:
        records = write_records.MvccRecords([(keys, writes)], fetch)
        check_versions(next(write_records.key_histories(records, COMMITS[0], 1 << 20, tmp_path)))

    assert peak_of(run) < LIMIT


@pytest.mark.parametrize("most_versions", [10, 100])
def test_a_few_large_versions_are_not_held_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, most_versions: int
) -> None:
    size, commits = 250_000, COMMITS[:60]
    monkeypatch.setattr(write_records, "MOST_VERSIONS", most_versions)
    monkeypatch.setattr(sorting, "_MAX_MERGED_BYTES", 4 * size)
    keys = ByteStrings.of([versioned_key(KEY, ts) for ts in reversed(commits)])
    writes = ByteStrings.of([b"P" + encode_uvarint(ts - 1) for ts in reversed(commits)])

    def fetch(wanted: ByteStrings):
        for key in wanted.tolist():
            yield ByteStrings.of([key]), ByteStrings.of([key[-1:] * size])

    def run() -> None:
        records = write_records.MvccRecords([(keys, writes)], fetch)
        found = next(write_records.key_histories(records, 100, 1 << 20, tmp_path))
        for version, ts in zip(found.versions, commits, strict=True):
            assert version == Version(ts, ts - 1, versioned_key(KEY, ts - 1)[-1:] * size)

    assert peak_of(run) < len(commits) * size // 2


def test_logged_versions_are_streamed_and_rolled_back_values_released(tmp_path: Path) -> None:
    backup(tmp_path / "repo/a", 20, {5: {1: b"a"}})
    writer = LogWriter(tmp_path / "log", 15)
    for ts in COMMITS:
        writer.put(KEY, value(ts), ts - 1, ts)
        writer.record("default", KEY, ts, value(0))
        writer.roll_back(KEY, ts)
    writer.finish(1 << 20)

    def run() -> None:
        with from_log(tmp_path, COMMITS[0]) as history:
            later = SimpleNamespace(start_ts=1 << 20, end_ts=1 << 21, changed=lambda *_: iter(()))
            found = JoinedHistory(history, later).changed(ROWS.prefix, ROWS.end)
            check_versions(next(found))
            assert next(found, None) is None

    assert peak_of(run) < LIMIT


def test_undo_sums_up_later_writes(tmp_path: Path) -> None:
    database = DatabaseInfo(2, "shop", {})
    table = read_table(database, to_json(table_info(5, "counter")))

    def changed(start: bytes, end: bytes):
        if not start.startswith(META):
            yield KeyHistory(KEY, value(0), (Version(ts, ts - 1, value(ts)) for ts in COMMITS))

    history = SimpleNamespace(
        start_ts=100,
        end_ts=1 << 40,
        is_net=False,
        schemas=lambda *_: ([database], [table]),
        changed=changed,
    )

    def run() -> None:
        with scratch_database(tmp_path) as scratch:
            plan, request = (
                UndoPlan(scratch),
                UndoRequest(frozenset({101}), 1 << 20, overwrites=True),
            )
            planning.plan_undo(history, None, request, plan)
            [step] = plan.steps()
            assert step.counted_as == "overwritten"
            assert f"SET `v` = '{0:0{SIZE}}' WHERE `id` = 1 " in step.statement
            assert step.statement.endswith(f"'{COMMITS[-1]:0{SIZE}}'")

    assert peak_of(run) < LIMIT
