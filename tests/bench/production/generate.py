"""Generate the production-shaped store: the data directory of a busy TiKV that was killed.

    time ──────────────────────────────────────────────────────────────────────►
    Raft log   ████████████████████████████████████████████████████████████████
    WAL                                  █████████████████████████████████████
    unflushed  raft CF                   █████████████████████████████████████
               lock CF                                               █████████
               write CF                                                 ██████
               default CF                                                  ███

One workload of updates runs again and again. The runs that the write CF has not flushed are each
followed by inserts of rows that are only in the WAL. The last inserts are committed but not
applied, so their rows are only in the Raft log. The same size always produces the same store.
"""

from __future__ import annotations

import random
import uuid
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path

import numpy as np
from msgspec import Struct

from bkctl.codec.log import write_records
from bkctl.codec.strings import I64
from bkctl.codec.tso import compose
from bkctl.errors import StorageError
from bkctl.process.shortage import os_error_reason, write_error_advice
from bkctl.store.build.create import TIKV_FAMILIES, options_text
from bkctl.tidb.tablecodec import table_of
from tests.bench.production import raft_files, sst_files
from tests.bench.production.history import (
    FLUSH_ORDER,
    MANIFEST_NUMBER,
    OPTIONS_NUMBER,
    ManifestHistory,
    Wal,
)
from tests.bench.production.shape import GeneratedFacts, PairTotals, StoreShape
from tests.bench.production.sst_files import ABOVE, BOTTOM, LevelWriter, Row, SstFile
from tests.bench.production.tables import make_regions, table_id, table_name
from tests.bench.production.workload import CLOCK, SEQUENCE, UPDATED_ROWS, Workload, index_counter

_RUNS_PER_WAL, _WALS, _LEAST_WALS = 3, 43, 5
_LEAST_RUN, _LARGEST_RUN = 64 << 10, 32 << 20
_FIRST_SEQUENCE, _FIRST_APPEND_FILE, _FIRST_REWRITE_FILE = 1 << 40, 52_000, 90
_OLD_ROWS_AGE = compose(30 * 86_400_000)
_INSERTING_REGIONS = 20
# The shares of the SST files, by level and column family.
_FILE_SHARES = {
    (BOTTOM, "write"): 0.55,
    (BOTTOM, "default"): 0.4,
    (ABOVE, "write"): 0.03,
    (ABOVE, "default"): 0.02,
}


class _WorkloadRun(Struct, frozen=True):
    """One repetition of a sequence of simulated transactions.

    `wal` is the index of the live WAL file that holds its writes, or None if no such file does.
    """

    workload: Workload
    counters: I64
    wal: int | None

    @property
    def clock(self) -> int:
        return int(self.counters[CLOCK])


def make_production_store(shape: StoreShape, end_ts: int, path: Path) -> GeneratedFacts:
    """Generate a store whose last commit is at `end_ts` in the new directory `path`.

    Raise StorageError if it cannot be written.
    """
    try:
        description = _Generator(shape, end_ts, path).write()
        description.save(path)
    except OSError as e:
        raise StorageError(
            f"{e.filename or path}: cannot generate the store: "
            f"{os_error_reason(e)}{write_error_advice(e)}"
        ) from None
    return description


class _Generator:
    def __init__(self, shape: StoreShape, end_ts: int, path: Path) -> None:
        self._shape, self._end_ts = shape, end_ts
        self._db, self._raft = path / "db", path / "raft-engine"
        self._rng = rng = random.Random(0)
        self._regions = make_regions(shape, rng)
        self._busy = [region for region in self._regions if region.is_busy]
        rng.shuffle(self._busy)
        self._updates = Workload(self._busy, rng)
        self._updates.update(
            min(_LARGEST_RUN, max(_LEAST_RUN, shape.wal // _RUNS_PER_WAL // _WALS))
        )
        self._wals = max(_LEAST_WALS, round(shape.wal / self._updates.wal.size / _RUNS_PER_WAL))
        self._start = np.zeros(index_counter(len(self._busy)), np.int64)
        self._start[[CLOCK, SEQUENCE]] = end_ts, _FIRST_SEQUENCE
        for number, region in enumerate(self._busy):
            counter = index_counter(number)
            self._start[counter : counter + 2] = region.index, raft_files.first_truncated(region)
        self._schedule = self._plan()
        self._start[CLOCK] -= sum(
            int(w.after(self._start)[CLOCK]) - end_ts for w, _ in self._schedule
        )
        self._content, self._table_content = PairTotals(), PairTotals()
        self._table = self._busy[0].table
        self._table_id = table_id(self._table)

    def write(self) -> GeneratedFacts:
        """Write all files of the generated store, and return its sizes and expected contents."""
        for folder in (self._db, self._raft):
            folder.mkdir(parents=True)
            (folder / "LOCK").touch()
        rewritten = raft_files.rewritten(self._regions)
        raft_files.write_queue(self._raft, "rewrite", _FIRST_REWRITE_FILE, rewritten)
        appended = chain.from_iterable(map(_raft_batches, self._runs()))
        raft_files.write_queue(self._raft, "raftlog", _FIRST_APPEND_FILE, appended)
        runs = [run for run in self._runs() if run.wal is not None]
        wals = [self._write_wal(place, runs) for place in range(self._wals)]
        files = [*self._write_old_rows(), *self._write_updates(runs), *self._write_states(runs[0])]
        manifest = self._write_manifest(files, int(runs[0].counters[SEQUENCE]), wals)
        shape = StoreShape(
            manifest=manifest,
            files=len(files),
            wal=sum(wal.size for wal in wals),
            raft_log=sum(file.stat().st_size for file in self._raft.iterdir()),
            regions=len(self._regions),
            tables=self._shape.tables,
        )
        unflushed = sum(
            size
            for run in runs
            for family, size in run.workload.wal_bytes.items()
            if not self._is_flushed(family, run.wal)
        )
        table = table_name(self._table)
        return GeneratedFacts(
            shape,
            unflushed,
            self._end_ts,
            self._content,
            table,
            self._table_id,
            self._table_content,
        )

    def _plan(self) -> list[tuple[Workload, int | None]]:
        """Return the sequences of simulated transactions to run, in order.

        Each comes with the index of the live WAL file that holds its writes, or with None.
        """
        batches = _raft_batches(_WorkloadRun(self._updates, self._start, None))
        raft_runs = round(self._shape.raft_log / sum(map(len, raft_files.stored(batches, 0))))
        schedule: list[tuple[Workload, int | None]] = []
        schedule += [(self._updates, None)] * (raft_runs - self._wals * _RUNS_PER_WAL)
        for wal in range(self._wals):
            for _ in range(_RUNS_PER_WAL):
                schedule.append((self._updates, wal))
                if not self._is_flushed("write", wal):
                    schedule.append((self._inserts(UPDATED_ROWS + len(schedule)), wal))
        return [*schedule, (self._inserts(UPDATED_ROWS + len(schedule)), None)]

    def _inserts(self, row: int) -> Workload:
        workload = Workload(self._busy, self._rng)
        for number in range(min(_INSERTING_REGIONS, len(self._busy))):
            workload.insert(number, row)
        return workload

    def _runs(self) -> Iterator[_WorkloadRun]:
        counters = self._start
        for workload, wal in self._schedule:
            yield _WorkloadRun(workload, counters, wal)
            counters = workload.after(counters)

    def _is_flushed(self, family: str, wal: int | None) -> bool:
        """Return whether a column family has flushed the writes of a live WAL file."""
        if family not in FLUSH_ORDER or wal is None:
            return False
        return wal < self._wals - 1 - FLUSH_ORDER.index(family)

    def _write_wal(self, place: int, runs: Sequence[_WorkloadRun]) -> Wal:
        own = [run for run in runs if run.wal == place]
        batches = chain.from_iterable(run.workload.wal.render(run.counters) for run in own)
        size = _write_log(self._db / f"wal-{place}", batches)
        return Wal(size, int(own[-1].workload.after(own[-1].counters)[SEQUENCE]))

    def _level(self, level: int, family: str, records: int) -> LevelWriter:
        files = max(1, round(self._shape.files * _FILE_SHARES[level, family]))
        return LevelWriter(self._db, family, level, records / files)

    def _write_old_rows(self) -> list[SstFile]:
        """Write the bottom-level SST files, and total the rows that a full backup must contain."""
        tables, rows = self._shape.tables, len(self._regions) * sst_files.OLD_ROWS
        write = self._level(BOTTOM, "write", tables + rows)
        default = self._level(BOTTOM, "default", tables + rows // sst_files.LONG_ROW_EVERY)
        default.add(*sst_files.ident_record())
        old_ts = self._end_ts - _OLD_ROWS_AGE
        for row in sst_files.old_rows(self._regions, tables, old_ts, self._rng):
            write.add_row(row)
            default.add_row(row)
            if row[0] not in self._updates.versions:
                self._count(row)
        for workload, clock in {run.workload: run.clock for run in self._runs()}.items():
            newest = {key: versions[-1:] for key, versions in workload.versions.items()}
            for row in sst_files.updated_rows(newest, [clock]):
                self._count(row)
        return [*write.finish(), *default.finish()]

    def _count(self, row: Row) -> None:
        key, _, _, value = row
        self._content.add(key, value)
        if table_of(key) == self._table_id:
            self._table_content.add(key, value)

    def _write_updates(self, runs: Sequence[_WorkloadRun]) -> Iterator[SstFile]:
        """Write and yield the SST files that hold the flushed versions of the updated rows.

        Versions from before the last of the `runs` that the write CF has flushed are left out, as
        if GC had removed them.
        """
        versions = self._updates.versions
        gone = sum(self._is_flushed("write", run.wal) for run in runs) - 1
        updates = [run for run in islice(runs, gone, None) if run.workload is self._updates]
        for family in ("write", "default"):
            clocks = [run.clock for run in updates if self._is_flushed(family, run.wal)]
            count = sum(family == "write" or v.is_long for each in versions.values() for v in each)
            level = self._level(ABOVE, family, count * len(clocks))
            for row in sst_files.updated_rows(versions, clocks):
                level.add_row(row)
            yield from level.finish()

    def _write_states(self, first: _WorkloadRun) -> list[SstFile]:
        """Write the raft CF's SST files, with the Region states before the transactions `first`."""
        states = [
            (r, r.index, raft_files.first_truncated(r)) for r in self._regions if not r.is_busy
        ]
        for number, region in enumerate(self._busy):
            applied, truncated = first.counters[index_counter(number) :][:2].tolist()
            states.append((region, applied, truncated))
        records = sst_files.region_records(states)
        level = LevelWriter(self._db, "raft", BOTTOM, len(records))
        for record in records:
            level.add(*record)
        return level.finish()

    def _write_manifest(self, files: list[SstFile], first_sequence: int, wals: list[Wal]) -> int:
        """Write the MANIFEST and return its size; name the other files by their numbers in it."""
        history, name = ManifestHistory(files, self._rng), f"MANIFEST-{MANIFEST_NUMBER:06}"
        size = _write_log(
            self._db / name, history.edits(self._shape.manifest, first_sequence, wals)
        )
        for file in files:
            file.path.rename(self._db / f"{file.number:06}.sst")
        for place, number in enumerate(history.wal_numbers):
            (self._db / f"wal-{place}").rename(self._db / f"{number:06}.log")
        options = options_text(TIKV_FAMILIES, tracks_wals=True)
        (self._db / f"OPTIONS-{OPTIONS_NUMBER:06}").write_text(options)
        (self._db / "CURRENT").write_text(name + "\n")
        (self._db / "IDENTITY").write_text(
            str(uuid.UUID(int=self._rng.getrandbits(128), version=4))
        )
        return size


def _raft_batches(run: _WorkloadRun) -> Iterator[raft_files.Batch]:
    entries, items = run.workload.entries, run.workload.items
    return zip(entries.render(run.counters), items.render(run.counters), strict=True)


def _write_log(path: Path, records: Iterable[bytes]) -> int:
    """Write a WAL file or a MANIFEST, and return its size."""
    with path.open("wb", 1 << 20) as file:
        file.writelines(write_records(records))
        return file.tell()
