"""The files of one transactional range, one after the other: where one ends and the next begins.

A file ends where it is full: behind the long value that fills it, or the batch, where no value is
long (TiKV looks at the size once a batch). If br is to take files, one also ends where the rows of
a table or one of its indexes do (`tidb.keys.TablePart`): br renames what begins and ends with the
same prefix.

    range    |........................................|
    keys         t1_i1 ...    t1_r ...   t1_r ...  t2_r ...
    files        |t1_i1  |    |t1_r  |full|t1_r |  |t2_r |

Between such files there is room, in which TiDB has no keys.
"""

from __future__ import annotations

import numpy as np

from bkctl.backup.worker.messages import BackupTask
from bkctl.backup.worker.sst_pair_writer import BackupWriter
from bkctl.backup.worker.uploader import PendingFile, Saver
from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.entry_batch import EntryBatch, EntrySegment
from bkctl.mvcc.entries.table_boundaries import by_part
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key
from bkctl.mvcc.scan.default_cf_values import LongValues
from bkctl.regions.plan import BackupRange
from bkctl.tidb.tablecodec import TablePart


class RangeFiles:
    """Writes what a range holds into files; `finish` or `abandon` ends it."""

    def __init__(self, task: BackupTask, saver: Saver, backup_range: BackupRange) -> None:
        self._task, self._saver, self._range = task, saver, backup_range
        self._start, self._end = backup_range.raw_start_key, backup_range.raw_end_key
        self._part: TablePart | None = None
        self._writer = self._begin(self._start)
        self._files: list[PendingFile] = []
        self._last_key = b""
        self._saved_kvs = self._saved_bytes = 0

    @property
    def room(self) -> int:
        """The plain bytes left in the file at hand; none or less when the next batch goes on."""
        return self._writer.room

    @property
    def total_kvs(self) -> int:
        """Entries counted so far, over all files."""
        return self._saved_kvs + self._writer.total_kvs

    @property
    def total_bytes(self) -> int:
        """Plain bytes counted so far, over all files."""
        return self._saved_bytes + self._writer.total_bytes

    def write(self, batch: EntryBatch, long_values: LongValues) -> None:
        """Append a batch that follows what is written."""
        if self._writer.need_split_keys():
            self._cut_full(batch.first_key)
        if not self._task.by_table:
            self._append(batch, long_values)
            return
        for part, piece in by_part(batch):
            if part != self._part:
                self._cut_between(part)
            self._append(piece, long_values)

    def finish(self) -> list[PendingFile]:
        """Save the last file; all files, which may still be on their way."""
        self._save(self._end_of_part(self._end))
        return self._files

    def abandon(self) -> None:
        """Remove the file that is unfinished."""
        self._writer.abandon()

    def discard(self) -> None:
        """Remove all that was saved, too, as the range is done anew."""
        self._saver.discard(self._files)

    def _append(self, batch: EntryBatch, long_values: LongValues) -> None:
        """Append entries of one part; long values may fill several files."""
        for segment in batch.segments:
            for entries, values in long_values.of(segment):
                while (count := self._writer.fitting(entries, values)) < len(entries):
                    count_long = int(np.count_nonzero(entries.is_long[:count]))
                    if count:
                        self._write(entries.slice(0, count), values.slice(0, count_long))
                    entries = entries.slice(count, len(entries))
                    values = values.slice(count_long, len(values))
                    self._cut_full(entries.keys[0])
                self._write(entries, values)
                del values  # or they are kept while the next are read

    def _write(self, entries: EntrySegment, long_values: ByteStrings) -> None:
        self._writer.write(entries, long_values)
        self._last_key = entries.keys[len(entries) - 1]

    def _cut_full(self, first_key: bytes) -> None:
        """Begin new files at the user key of `first_key`, a data key with its timestamp."""
        cut_key = decode_data_key(first_key[:-TS_SIZE])
        self._save(self._end_of_part(cut_key))
        self._writer = self._begin(cut_key)

    def _cut_between(self, part: TablePart | None) -> None:
        """End the file at hand, as what follows is of another part; None is of no table."""
        behind = self._end_of_part(b"") or self._start
        first = behind if part is None else max(behind, part.prefix)
        self._save(first if self._part is None else behind)
        self._writer = self._begin(first)
        self._part = part

    def _end_of_part(self, bound: bytes) -> bytes:
        """Where the file at hand ends, if not at `bound`: in what all keys of its part begin with.

        An empty bound is none.
        """
        if self._part is None:
            return bound
        end = self._part.end
        last = decode_data_key(self._last_key[:-TS_SIZE])
        if last >= end:  # no key of TiDB's
            end = last + b"\0"
        return min(end, bound) if bound else end

    def _save(self, end_key: bytes) -> None:
        self._saved_kvs += self._writer.total_kvs
        self._saved_bytes += self._writer.total_bytes
        self._files += self._writer.save(end_key)

    def _begin(self, start_key: bytes) -> BackupWriter:
        return BackupWriter(self._task, self._saver, self._range, start_key)
