"""Split the output of one transactional range into files, by size and by table.

A file ends when it is full: after the default CF value that fills it, or after the batch if there
are no such values (TiKV checks the size once per batch). In a backup for br, a file also ends with
the rows of a table or with one of its indexes (`tidb.keys.TablePart`), because br can rewrite only
files whose first and last key have the same prefix.

    range    |........................................|
    keys         t1_i1 ...    t1_r ...   t1_r ...  t2_r ...
    files        |t1_i1  |    |t1_r  |full|t1_r |  |t2_r |

The gaps between such files contain no TiDB keys.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CancelledError
from bkctl.mvcc.entries.entry_batch import EntryBatch, EntrySegment
from bkctl.mvcc.entries.table_boundaries import by_part
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key
from bkctl.mvcc.scan.default_cf_values import LongValues
from bkctl.process import heartbeat
from bkctl.regions.plan import BackupRange
from bkctl.source.worker.commit_times import CommitTimes, Span
from bkctl.source.worker.messages import ScanTask
from bkctl.source.worker.sst_pair_writer import BackupWriter
from bkctl.source.worker.uploader import PendingFile, Saver
from bkctl.tidb.tablecodec import TablePart


class RangeFiles:
    """A writer that stores the MVCC entries of one key range in a series of backup SST files.

    It starts new files at the size limit and, for br, at each table or index. Call `finish` or
    `abandon` to close it. `compared` has the keys that may have backdated versions.
    """

    def __init__(
        self, task: ScanTask, saver: Saver, backup_range: BackupRange, compared: Sequence[Span]
    ) -> None:
        self._times = CommitTimes(task, backup_range, compared)
        self._task, self._saver, self._range = task, saver, backup_range
        self._start, self._end = backup_range.raw_start_key, backup_range.raw_end_key
        self._part: TablePart | None = None
        self._writer = self._begin(self._start)
        self._files: list[PendingFile] = []
        self._last_key = b""
        self._saved_kvs = self._saved_bytes = 0

    @property
    def room(self) -> int:
        """The uncompressed bytes left in the current file; 0 or less if the file is full."""
        return self._writer.room

    @property
    def total_kvs(self) -> int:
        """The number of entries written so far, across all files."""
        return self._saved_kvs + self._writer.total_kvs

    @property
    def total_bytes(self) -> int:
        """The uncompressed bytes written so far, across all files."""
        return self._saved_bytes + self._writer.total_bytes

    def write(self, batch: EntryBatch, long_values: LongValues) -> None:
        """Write a batch of MVCC entries, whose keys must follow those already written.

        `long_values` supplies the values that are stored in the default CF.
        """
        self._times.expect(each.keys for each in batch.segments)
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
        """Save the last file, and return all files, which may still be uploading."""
        self._save(self._end_of_part(self._end))
        return self._files

    def abandon(self) -> None:
        """Delete the unfinished file."""
        self._writer.abandon()

    def discard(self) -> None:
        """Delete the files that were already saved, because the range will be backed up again."""
        self._saver.discard(self._files)

    def _append(self, batch: EntryBatch, long_values: LongValues) -> None:
        """Write a batch of MVCC entries that all belong to one table or index.

        If their `long_values` (the values in the default CF) bring the SST files to the size limit,
        the rest of the batch goes into new files.
        """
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
                del values  # free them before the next values are read

    def _write(self, entries: EntrySegment, long_values: ByteStrings) -> None:
        self._writer.write(entries, long_values)
        self._last_key = entries.keys[len(entries) - 1]

    def _cut_full(self, first_key: bytes) -> None:
        """Save the current SST files because the size limit is reached, and start new ones.

        The new files start at the user key of the data key `first_key`.
        """
        cut_key = decode_data_key(first_key[:-TS_SIZE])
        self._save(self._end_of_part(cut_key))
        self._writer = self._begin(cut_key)

    def _cut_between(self, part: TablePart | None) -> None:
        """Start a new file for the table or index `part`, which is None for non-table keys."""
        # One batch can span thousands of small tables, whose files take minutes to save.
        heartbeat.beat()
        if heartbeat.is_cancelled():
            raise CancelledError(0)
        previous_end = self._end_of_part(b"") or self._start
        first = previous_end if part is None else max(previous_end, part.prefix)
        self._save(first if self._part is None else previous_end)
        self._writer = self._begin(first)
        self._part = part

    def _end_of_part(self, bound: bytes) -> bytes:
        """Return the end key of the range that the current SST file covers, at most `bound`.

        A file that holds a table's rows or an index ends where those rows or that index end. Any
        other file ends at `bound`. An empty `bound` means no limit.
        """
        if self._part is None:
            return bound
        end = self._part.end
        last = decode_data_key(self._last_key[:-TS_SIZE])
        if last >= end:  # not a valid TiDB key
            end = last + b"\0"
        return min(end, bound) if bound else end

    def _save(self, end_key: bytes) -> None:
        self._saved_kvs += self._writer.total_kvs
        self._saved_bytes += self._writer.total_bytes
        self._files += self._writer.save(end_key)

    def _begin(self, start_key: bytes) -> BackupWriter:
        return BackupWriter(self._task, self._saver, self._range, start_key, self._times)
